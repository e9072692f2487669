"use strict";
// Unpacks the schedules (collectives/draw/page.py tells how they are packed), plays their messages, shows a round.

const data = JSON.parse(document.getElementById("data").textContent);
const at = (id) => document.getElementById(id);
const canvas = at("grid"), pen = canvas.getContext("2d");
const opened = new Map(); // what has been unpacked, by family
const shown = {
  family: null, ranks: 0, schedule: null, frames: [], totals: [],
  round: 0, bytes: 25 * 2 ** 20, picked: null, timer: null, turn: 0,
};

// ---- the schedules -------------------------------------------------------------------------------------------------

async function open(family) {
  if (!opened.has(family)) {
    const deflated = Uint8Array.from(atob(family.packed), (letter) => letter.charCodeAt(0));
    const stream = new Blob([deflated]).stream().pipeThrough(new DecompressionStream("deflate"));
    const codes = new Uint8Array(await new Response(stream).arrayBuffer());
    opened.set(family, unpack(codes, family.sizes));
  }
  return opened.get(family);
}

function unpack(codes, sizes) {
  let next = 0;
  const number = () => {
    let value = 0, scale = 1;
    while (codes[next] > 127) { value += (codes[next++] & 127) * scale; scale *= 128; }
    return value + codes[next++] * scale;
  };
  const numbers = (count) => Array.from({ length: count }, number);
  const moved = (from, zigzag, modulus) => (from + modulus + (zigzag % 2 ? -(zigzag + 1) : zigzag) / 2) % modulus;
  const schedules = new Map();
  for (const size of sizes) {
    const n = number(), counts = numbers(number());
    const all = counts.reduce((sum, count) => sum + count, 0);
    const [targets, sources, begins, lengths] = [numbers(all), numbers(all), numbers(all), numbers(all)];
    let target = 0, hi = 0;
    const messages = targets.map((step, index) => {
      target = moved(target, step, size);
      const source = moved(target, sources[index], size), lo = moved(hi, begins[index], n);
      hi = lo + (lengths[index] >> 1);
      return { source, target, lo, hi, adds: lengths[index] % 2 === 1 };
    });
    let begin = 0;
    const rounds = counts.map((count) => messages.slice(begin, begin += count));
    schedules.set(size, { n, size, rounds, blocks: cut(n, size, messages) });
  }
  return schedules;
}

/** The vector, cut wherever a message begins or ends. */
function cut(n, size, messages) {
  const edges = new Set([0, n]);
  for (const { lo, hi } of messages) edges.add(lo).add(hi);
  if (data.collective === "allgather") for (let rank = 1; rank < size; rank++) edges.add(share(n, size, rank));
  const sorted = [...edges].sort((one, other) => one - other);
  return sorted.slice(1).map((hi, index) => ({ lo: sorted[index], hi }));
}

/** Where the block of a rank begins: shares differ by one at most, the longer ones first. */
function share(n, size, rank) { return rank * Math.floor(n / size) + Math.min(rank, n % size); }

// ---- playing -------------------------------------------------------------------------------------------------------
// What is held of a block: {counted, who} of one rank's own numbers, besides {low, high} of a sum; null is nothing.

function play({ n, size, rounds, blocks }, ordered) {
  const root = Math.min(data.root, size - 1);
  const has = (rank, block) => data.collective === "allgather"
    ? share(n, size, rank) <= block.lo && block.hi <= share(n, size, rank + 1)
    : data.collective !== "broadcast" || rank === root;
  let held = Array.from({ length: size }, (_, rank) =>
    blocks.map((block) => has(rank, block) ? { counted: 1, who: [rank] } : null));
  const frames = [held];
  for (const messages of rounds) {
    // Sends read what stood there when the round began; what was received is put in place in the messages' order.
    const after = [...held], terms = new Map();
    for (const { source, target, lo, hi, adds } of messages) {
      if (after[target] === held[target]) after[target] = [...held[target]];
      blocks.forEach((block, index) => {
        if (block.lo < lo || block.lo >= hi) return;
        const theirs = held[source][index], mine = after[target][index];
        after[target][index] = !adds ? theirs : source < target ? sum(theirs, mine) : sum(mine, theirs);
        if (!adds || !ordered) return;
        // An ordered round adds from left to right by rank, the receiver's own term among the others.
        const key = `${target} ${index}`, ranks = [...terms.get(key) ?? [target], source].sort((one, other) => one - other);
        terms.set(key, ranks);
        after[target][index] = ranks.map((rank) => held[rank][index]).reduce(sum);
      });
    }
    frames.push(held = after);
  }
  return frames;
}

function sum(low, high) {
  if (!low || !high) return low || high;
  const who = [...low.who, ...high.who].sort((one, other) => one - other);
  return { counted: who.length, who, low, high };
}

/** As it was added, from left to right: 0+1+(2+3). */
function bracketing(held) {
  if (!held.low) return String(held.who[0]);
  return bracketing(held.low) + "+" + (held.high.low ? `(${bracketing(held.high)})` : bracketing(held.high));
}

/** Messages, lengths sent and added of each rank in the first rounds. */
function costs({ size, rounds }, count) {
  const every = Array.from({ length: size }, () => ({ messages: 0, sent: 0, added: 0 }));
  for (const { source, target, lo, hi, adds } of rounds.slice(0, count).flat()) {
    every[source].messages += 1;
    every[source].sent += hi - lo;
    if (adds) every[target].added += hi - lo;
  }
  return every;
}

/** How many ranks are counted in a block that is complete. */
function needed() { return ["allgather", "broadcast"].includes(data.collective) ? 1 : shown.ranks; }

// ---- words ---------------------------------------------------------------------------------------------------------

function blockName(index) {
  let name = "";
  for (; index >= 0; index = Math.floor(index / 26) - 1) name = String.fromCharCode(65 + index % 26) + name;
  return name;
}

function spanName({ lo, hi }) {
  const { blocks } = shown.schedule;
  const first = blockName(blocks.findIndex((block) => block.lo === lo));
  const last = blockName(blocks.findIndex((block) => block.hi === hi));
  return first === last ? first : `${first}\u2013\u2060${last}`;
}

/** 0–4, 7 */
function rankNames(who) {
  const runs = [];
  for (const rank of who) {
    if (runs.length && runs.at(-1)[1] === rank - 1) runs.at(-1)[1] = rank; else runs.push([rank, rank]);
  }
  return runs.map(([lo, hi]) => lo === hi ? lo : hi === lo + 1 ? `${lo}, ${hi}` : `${lo}\u2013${hi}`).join(", ");
}

function bytes(length) {
  const value = shown.schedule.n ? length / shown.schedule.n * shown.bytes : 0;
  for (const [unit, bits] of [["TiB", 40], ["GiB", 30], ["MiB", 20], ["KiB", 10]]) {
    if (value >= 2 ** bits) return `${Number((value / 2 ** bits).toPrecision(4))} ${unit}`;
  }
  return `${Number(value.toPrecision(4))} B`;
}

function parseBytes(text) {
  const match = /^\s*(\d+(?:\.\d*)?|\.\d+)\s*(?:(k|Ki|[MGT]i?)?B)?\s*$/.exec(text);
  const [prefix, binary] = match?.[2] ?? " ";
  return match && Number(match[1]) * (binary ? 1024 : 1000) ** " KMGT".indexOf(prefix.toUpperCase());
}

const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// ---- showing -------------------------------------------------------------------------------------------------------

async function choose(family, ranks) {
  const up = ranks > shown.ranks;
  const fitting = family.sizes.filter((size) => up ? size >= ranks : size <= ranks);
  const size = fitting.length ? fitting.at(up ? 0 : -1) : family.sizes.at(up ? -1 : 0);
  const turn = ++shown.turn;
  const schedules = await open(family);
  if (turn !== shown.turn) return; // something else was chosen meanwhile
  pause();
  const schedule = schedules.get(size);
  schedule.buses ||= schedule.rounds.map(buses);
  Object.assign(shown, { family, ranks: size, schedule, frames: play(schedule, family.name.endsWith("stream")), round: 0, picked: null });
  at("family").value = data.families.indexOf(family);
  at("ranks").value = at("ranks-slider").value = size;
  at("round").max = schedule.rounds.length;
  shown.totals = costs(schedule, schedule.rounds.length);
  const name = family.note ? `${family.name} (${family.note})` : family.name;
  at("title").textContent = `${data.collective} by ${name} on ${plural(size, "rank")}`
    + (["reduce", "broadcast"].includes(data.collective) ? `, root ${Math.min(data.root, size - 1)}` : "");
  document.title = `${at("title").textContent} \u2013 hpcdl draw`;
  at("table").replaceChildren(...shown.totals.map((_, rank) => {
    const row = document.createElement("tr"), head = document.createElement("th");
    head.scope = "row";
    head.textContent = rank;
    row.append(head, ...["messages", "sent", "added"].map(() => document.createElement("td")));
    row.addEventListener("click", () => pickOrDrop(rank));
    return row;
  }));
  show();
}

function show() {
  const { schedule, round, totals } = shown, last = schedule.rounds.length;
  const messages = round < last ? schedule.rounds[round] : [];
  at("summary").textContent = summary(schedule, totals);
  at("round").value = round;
  at("status").textContent = round < last
    ? `Round ${round + 1} of ${last}: ${plural(messages.length, "message")}` : "The end";
  at("round").setAttribute("aria-valuetext", at("status").textContent);
  const far = costs(schedule, round + 1);
  const words = (cost) => [cost.messages, bytes(cost.sent), bytes(cost.added)];
  [...at("table").rows].forEach((row, rank) => {
    words(far[rank]).forEach((text, column) => { row.cells[column + 1].textContent = text; });
    row.className = rank === shown.picked ? "picked" : "";
  });
  const total = (what) => far.reduce((sum, cost) => sum + cost[what], 0);
  const all = words({ messages: total("messages"), sent: total("sent"), added: total("added") });
  ["all-messages", "all-sent", "all-added"].forEach((name, index) => { at(name).textContent = all[index]; });
  at("detail").textContent = detail(messages);
  const ranks = `Ranks 0 to ${schedule.size - 1} side by side, their blocks one below the other.`;
  canvas.setAttribute("aria-label", `${ranks} ${at("status").textContent}`);
  paint();
}

function summary(schedule, totals) {
  const most = totals.reduce((best, cost) => cost.sent > best.sent ? cost : best);
  const alike = totals.every((cost) => cost.sent === most.sent && cost.messages === most.messages);
  const blocks = schedule.blocks.length;
  const added = Math.max(...totals.map((cost) => cost.added));
  return [
    `${plural(schedule.rounds.length, "round")}, ${plural(schedule.rounds.flat().length, "message")}.`,
    `The vector of ${bytes(schedule.n)} is ${blocks === 1 ? "one block" : `cut into ${blocks} blocks`}.`,
    `${alike ? "Each rank" : `The busiest rank, ${totals.indexOf(most)},`} sends ${bytes(most.sent)}`,
    `in ${plural(most.messages, "message")}; the most that one adds is ${bytes(added)}.`,
  ].join(" ");
}

/** What the round does, of one rank if one is picked. */
function detail(messages) {
  const rank = shown.picked;
  if (rank === null && messages.length > CROWD) {
    return `${messages.length} messages are too many to draw one by one: each line is all that is sent of one block. `
      + "Click on a rank, or press an arrow key up or down, to see its own.";
  }
  if (rank === null) {
    const inOrder = messages.toSorted((one, other) => one.source - other.source || one.target - other.target);
    const sign = (one) => one.adds ? "+" : "=";
    const words = (one) => `${one.source}\u2192${one.target}\u00a0${sign(one)}${spanName(one)}`;
    const few = inOrder.slice(0, 16).map(words);
    return few.join(",  ") + (messages.length > few.length ? `, and ${messages.length - few.length} more` : "");
  }
  const most = 10;
  const say = (list, words) => list.length === 0 ? "nothing"
    : list.slice(0, most).map(words).join(", ") + (list.length > most ? ` and ${list.length - most} more` : "");
  const sent = say(messages.filter((one) => one.source === rank), (one) => `${spanName(one)} to ${one.target}`);
  const got = say(messages.filter((one) => one.target === rank), (one) => `${spanName(one)} from ${one.source}`);
  return `Rank ${rank} sends ${sent}; it gets ${got}.`;
}

function cellDetail(rank, block) {
  const held = shown.frames[shown.round][rank][block], name = `Rank ${rank}, block ${blockName(block)}`;
  if (!held) return `${name}: nothing yet.`;
  if (held.counted === 1) return `${name}: rank ${held.who[0]}'s own.`;
  const who = held.counted === shown.ranks ? `all ${held.counted} ranks` : `ranks ${rankNames(held.who)}`;
  return `${name}: counts ${who}${held.counted <= 16 ? `, added as ${bracketing(held)}` : ""}.`;
}

// ---- the reader ----------------------------------------------------------------------------------------------------

function go(round) {
  shown.round = Math.max(0, Math.min(shown.schedule.rounds.length, round));
  show();
}

function pick(rank) {
  shown.picked = rank;
  show();
}

function pickOrDrop(rank) { pick(rank === shown.picked ? null : rank); }

function pause() {
  clearInterval(shown.timer);
  shown.timer = null;
  at("play").textContent = "Play";
  at("play").setAttribute("aria-pressed", "false");
}

function playOrPause() {
  if (shown.timer) return pause();
  const end = shown.schedule.rounds.length;
  if (shown.round === end) go(0);
  at("play").textContent = "Pause";
  at("play").setAttribute("aria-pressed", "true");
  shown.timer = setInterval(() => { go(shown.round + 1); if (shown.round === end) pause(); }, 800);
}

const keys = {
  ArrowLeft: () => go(shown.round - 1),
  ArrowRight: () => go(shown.round + 1),
  Home: () => go(0),
  End: () => go(shown.schedule.rounds.length),
  " ": playOrPause,
  ArrowUp: () => pick(shown.picked === null ? shown.ranks - 1 : Math.max(0, shown.picked - 1)),
  ArrowDown: () => pick(shown.picked === null ? 0 : Math.min(shown.ranks - 1, shown.picked + 1)),
  Escape: () => pick(null),
};

document.addEventListener("keydown", (event) => {
  // What is being typed or chosen has its own use for these keys; a button is pressed by the space bar.
  const its = event.key === " " ? "input:not(#round), select, button" : "input:not(#round), select";
  if (event.target.matches(its) || event.altKey || event.ctrlKey || event.metaKey || !keys[event.key]) return;
  event.preventDefault();
  keys[event.key]();
});

const listed = ({ name, note }) => note ? `${name}, ${note}` : name;
at("family").append(...data.families.map((family, index) => new Option(listed(family), index)));
at("family").addEventListener("change", (event) => choose(data.families[event.target.value], shown.ranks));
for (const input of [at("ranks"), at("ranks-slider")]) {
  input.addEventListener("change", () => { if (input.value) choose(shown.family, Number(input.value)); });
}
at("ranks-slider").addEventListener("input", () => choose(shown.family, Number(at("ranks-slider").value)));
at("size").addEventListener("input", () => {
  const value = parseBytes(at("size").value);
  at("size").setAttribute("aria-invalid", String(value === null));
  if (value !== null) { shown.bytes = value; show(); }
});
at("round").addEventListener("input", () => { pause(); go(Number(at("round").value)); });
at("first").addEventListener("click", keys.Home);
at("back").addEventListener("click", keys.ArrowLeft);
at("forward").addEventListener("click", keys.ArrowRight);
at("last").addEventListener("click", keys.End);
at("play").addEventListener("click", playOrPause);

function under(event) {
  const place = layout(), area = canvas.getBoundingClientRect();
  const rank = Math.floor((event.clientX - area.left - LEFT) / place.pitch);
  const block = Math.floor((event.clientY - area.top - TOP) / place.height);
  return rank >= 0 && rank < shown.ranks && block < shown.schedule.blocks.length ? { rank, block } : null;
}
canvas.addEventListener("pointermove", (event) => {
  const found = under(event);
  if (found && found.block >= 0) at("detail").textContent = cellDetail(found.rank, found.block);
});
canvas.addEventListener("pointerleave", () => show());
canvas.addEventListener("click", (event) => { const found = under(event); if (found) pickOrDrop(found.rank); });
window.addEventListener("resize", () => show());
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => show());

choose(data.families[data.start.family], data.start.ranks);
