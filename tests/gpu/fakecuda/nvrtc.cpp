// CUDA's run-time compiler, by g++: a kernel's "cubin" is the path of a shared library.
#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <cstdlib>
#include <cstring>
#include <fstream>
#include <functional>
#include <regex>
#include <sstream>
#include <string>

#define API extern "C" __attribute__((visibility("default")))

namespace {

struct Program {
    std::string source, log, binary;
};

enum { ok = 0, compilation = 6 };

std::string read(const std::string &path) {
    std::ifstream file(path);
    std::stringstream all;
    all << file.rdbuf();
    return all.str();
}

std::string for_shell(const std::string &word) { return "'" + std::regex_replace(word, std::regex("'"), "'\\''") + "'"; }

// Have the command make a file, if it is not there. Ranks want the same ones at once: one compiles, the others wait.
bool make(const std::string &target, const std::string &from, const std::string &content, std::string command, std::string &log) {
    int lock = open((target + ".lock").c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0600);
    flock(lock, LOCK_EX);
    bool made = !access(target.c_str(), R_OK);
    if (!made) {
        std::ofstream(from) << content;
        std::string file = for_shell(target);
        command += " -o " + file + ".new " + for_shell(from) + " 2> " + file + ".log && mv " + file + ".new " + file;
        made = !system(command.c_str());
        log = read(target + ".log");
    }
    close(lock);
    return made;
}

}  // namespace

API const char *nvrtcGetErrorString(int) { return "the emulated compiler cannot do it"; }
API int nvrtcVersion(int *major, int *minor) { return *major = 12, *minor = 9, ok; }
API int nvrtcGetNumSupportedArchs(int *count) { return *count = 1, ok; }
API int nvrtcGetSupportedArchs(int *archs) { return *archs = 90, ok; }
API int nvrtcCreateProgram(void **result, const char *source, const char *, int, const char **, const char **) {
    return *result = new Program{source, "", ""}, ok;
}
API int nvrtcDestroyProgram(void **program) { return delete static_cast<Program *>(*program), ok; }

API int nvrtcCompileProgram(void *handle, int count, const char **options) {
    Program &program = *static_cast<Program *>(handle);
    std::string &source = program.source;
    static const std::string include = INCLUDE;  // by run.sh
    static const size_t version = std::hash<std::string>()(
        read(include + "/cuda_runtime.h") + read(include + "/cuda_fp16.h") + read(include + "/cuda_bf16.h"));
    if (source.empty()) {  // CuPy asks so for the compiler's version, to tell kept kernels apart
        program.binary = "// fakecuda " + std::to_string(version) + "\n";
        return ok;
    }
    for (const char *word : {"__shared__", "__sync"})
        if (source.find(word) != std::string::npos) {
            program.log = std::string("fakecuda runs a kernel's threads one by one, and this one speaks of ") + word;
            return compilation;
        }
    std::string command = "${CXX:-g++} -std=gnu++17 -O1 -fPIC -w -fpermissive -fno-strict-aliasing -fwrapv"
                          " -ffp-contract=off -fvisibility=hidden -D__CUDACC_VER_MAJOR__=12 -I" + for_shell(include);
    // A source that places its threads itself gets three blocks of three, and its macros apart from the headers.
    bool has_threads = source.find("threadIdx") != std::string::npos;
    std::string macros;
    if (has_threads) command += " -DFAKECUDA_THREADS=3";
    for (int i = 0; i < count; i++)
        if (!strncmp(options[i], "-I", 2) || !strncmp(options[i], "-D", 2)) (has_threads ? macros : command) += " " + for_shell(options[i]);
    static const std::regex kernel(R"(__global__\s+void\s+([A-Za-z_]\w*)\s*\()");
    std::string entries = "\n";
    for (std::sregex_iterator it(source.begin(), source.end(), kernel), end; it != end; ++it)
        entries += "FAKECUDA_KERNEL(" + (*it)[1].str() + ")\n";
    source += entries;

    // The headers that CuPy puts ahead of each kernel take most of the time: they are compiled once.
    std::string headers = "#include <cuda_runtime.h>\n";
    for (size_t at = 0; !source.compare(at, 15, "#include <cupy/"); at = source.find('\n', at) + 1)
        headers += source.substr(at, source.find('\n', at) + 1 - at);
    auto named = [](const std::string &content) {
        return BUILT "/" + std::to_string(std::hash<std::string>()(content));
    };
    std::string first = named(headers + command + std::to_string(version)) + ".h", library = named(source + macros + first) + ".so";
    if (!make(first + ".gch", first, headers, command + " -x c++-header", program.log) ||
        !make(library, library + ".cpp", source, command + macros + " -shared -nostdlib -include " + for_shell(first), program.log))
        return compilation;
    program.binary = library;
    return ok;
}

API int nvrtcGetCUBINSize(void *program, size_t *size) {
    return *size = static_cast<Program *>(program)->binary.size() + 1, ok;  // CuPy takes a byte off the end
}
API int nvrtcGetCUBIN(void *program, char *to) { return strcpy(to, static_cast<Program *>(program)->binary.c_str()), ok; }
API int nvrtcGetPTXSize(void *program, size_t *size) { return nvrtcGetCUBINSize(program, size); }
API int nvrtcGetPTX(void *program, char *to) { return nvrtcGetCUBIN(program, to); }
API int nvrtcGetProgramLogSize(void *program, size_t *size) {
    return *size = static_cast<Program *>(program)->log.size() + 1, ok;
}
API int nvrtcGetProgramLog(void *program, char *to) { return strcpy(to, static_cast<Program *>(program)->log.c_str()), ok; }
