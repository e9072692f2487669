"""`Trainer` and its subclasses are `fit` with keywords."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

import hpcdl.train as ht  # noqa: E402
from hpcdl.torch import CheckpointError  # noqa: E402
from hpcdl.train.config import MODES, LocalConfig  # noqa: E402

pytestmark = pytest.mark.ranks(2)

OPTIONS = {
    "backup-workers": {"backups": 0},
    "elastic": {"every": 2, "moving_rate": 0.5},
    "federated": {"clients": 4},
    "local": {"every": 3},
}


def network():
    return torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 2))


def task():
    """With a batch size and a number of epochs of its own."""
    x = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
    return ht.Task("rows", network, DataLoader(TensorDataset(x, (x[:, 0] > 0).long()), batch_size=16), epochs=2)


def losses(history):
    return [epoch.loss for epoch in history]


@pytest.mark.parametrize("mode", ht.MODES)
@pytest.mark.thorough
def test_a_class_trains_the_model_of_fit_also_epoch_by_epoch(comm, mode):
    kind, options = getattr(ht, ht.MODES[mode]), OPTIONS.get(mode, {})
    recipe = ht.Recipe(lr=0.1, schedule="cosine")
    expected = ht.fit(task(), ht.TrainConfig(recipe=recipe, mode=MODES[mode](**options)), comm)
    result = kind(task(), comm, recipe=recipe, **options).fit()
    assert losses(result.history) == losses(expected.history) and len(result.history) == 2
    trainer = ht.Trainer(task(), comm, recipe=recipe, mode=MODES[mode](**options))
    assert losses(trainer.train()) == losses(expected.history)
    for model in (result.model, trainer.model):
        torch.testing.assert_close(model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


def test_none_selects_a_default_or_is_a_value_and_a_device_may_be_torchs(comm):
    model = network()
    trainer = ht.Trainer(task(), comm, model, recipe=None, mode=None, pace=None, batch_size=None, device=None)
    assert trainer.config == ht.TrainConfig(device=None).for_task(task()) and trainer.model is model
    config = ht.Trainer(task(), comm, mode=LocalConfig(every=2), device=torch.device("cpu")).config
    assert (config.mode, config.device) == (LocalConfig(every=2), "cpu")


@pytest.mark.parametrize(
    ("kind", "options", "name"),
    [
        (ht.Local, {"mode": LocalConfig(every=2)}, "mode"),
        (ht.Local, {"stages": 2}, "stages"),
        (ht.Local, {"evrey": None}, "evrey"),
        (ht.Local, {"every": None}, "--every"),
        (ht.Synchronous, {"exchange": "by_node"}, "--exchange"),
        (ht.Trainer, {"mode": LocalConfig(), "algorithm": "ring"}, "algorithm"),
    ],
)
def test_a_keyword_that_is_not_honoured_is_refused_by_name(comm, kind, options, name):
    with pytest.raises((TypeError, ht.ConfigError), match=name):
        kind(task(), comm, **options)


@pytest.mark.parametrize("kind", [ht.Local, ht.ParameterServer])
def test_an_override_that_would_be_ignored_is_refused_before_the_first_step(comm, kind):
    mixin = type("Mixin", (), {"step": print, "update": print})
    overriding, assigned = type("Own", (mixin, kind), {})(task(), comm), kind(task(), comm)
    assigned.averaging = None
    with pytest.raises(TypeError, match=r"ignore step, update of this Own: .* subclass hpcdl\.train\.Strategy"):
        overriding.fit()
    with pytest.raises(TypeError, match="ignore averaging of"):
        list(assigned.train())
    assert overriding.progress.step == assigned.progress.step == 0


def test_a_subclass_may_extend_the_settings(comm, folder):
    class Own(ht.Local):
        beta = 0.5

        @property
        def settings(self):
            return super().settings | {"beta": self.beta}

    trainer = Own(task(), comm)
    trainer.save(folder)
    assert trainer.resume(folder)
    trainer.beta = 0.9
    with pytest.raises(CheckpointError, match=r"with beta 0\.5, this one has 0\.9"):
        trainer.resume(folder)


def test_the_model_is_refused_after_a_train_that_was_never_iterated(comm, folder):
    trainer = ht.Synchronous(task(), comm)
    for use in (lambda: trainer.model), (lambda: trainer.save(folder)), (lambda: trainer.export(folder)):
        with pytest.warns(RuntimeWarning, match="took no step"):
            trainer.train()
        with pytest.raises(RuntimeError, match=r"took no step.*call fit\(\)"):
            use()
    history = trainer.train()
    with pytest.raises(RuntimeError, match="took no step"):
        trainer.export(folder)
    assert not [*folder.iterdir()] and len([*history]) == 2


def test_train_may_be_kept_for_later_or_be_followed_by_fit(comm, folder, recwarn):
    trainer = ht.Synchronous(task(), comm)
    model = trainer.model
    epochs = trainer.train()
    assert trainer.model is model
    assert next(epochs).number == 1
    epochs.close()
    epochs = trainer.train()
    trainer.fit()
    del epochs
    assert trainer.save(folder).exists() and not recwarn


class InterruptAt7(ht.Callback):
    def on_step(self, run, result):
        if run.progress.step == 7:
            run.interrupt("step 7")


@pytest.mark.parametrize("kind", [ht.ParameterServer, ht.BackupWorkers])
@pytest.mark.thorough
def test_with_servers_every_rank_gets_each_epoch_and_a_stopped_training_resumes(comm, folder, kind):
    shape = {"batches": "pair", "container": "tensors", "samples": 26, "batch_size": 6, "micro_batch": 2}
    case = generate(0, **shape, drop_last=False, clip_norm=None, tied=True, frozen=True)
    options = case.options() | {"recipe": ht.Recipe(epochs=2)} | ({"backups": 0} if kind is ht.BackupWorkers else {})
    trainer, expected = kind(case.task(), comm, **options), plain_loop(case)
    for epoch in trainer.train():
        comm.Barrier()
        assert epoch.loss == pytest.approx(expected.losses[epoch.number - 1])
    assert len(trainer.history) == 2
    assert_same_model(trainer.model, expected.model)

    stopped = kind(case.task(), comm, callbacks=[InterruptAt7()], **options)
    assert len([*stopped.train()]) == 1 and stopped.progress.step == 7
    stopped.save(folder)
    comm.Barrier()
    resumed = kind(case.task(), comm, **options)
    resumed.resume(folder)
    assert [each.number for each in resumed.train()] == [2]
    assert_same_model(resumed.model, expected.model)

    limited = kind(case.task(), comm, **options | {"recipe": ht.Recipe(max_steps=7)})
    assert [each.number for each in limited.train()] == [1, 2] and limited.progress.step == 7
