// The switch that makes the n-th call of an emulator fail. Each of the three emulators has its own.
#include <atomic>

namespace {

// As in FAULTS of fault_switch.py. A call names the faults that it can have as a sum of these.
enum Fault { no_fault = 0, lasting = 1, passing = 2, device_memory = 4, pinned_memory = 8, asynchronous = 16 };

struct Faults {
    std::atomic<int> kind{no_fault};
    std::atomic<long> calls_left{0};

    void arm(int fault, long n) { kind = no_fault, calls_left = n, kind = fault; }
    bool has_struck() const { return kind && calls_left <= 0; }
    // After a lasting error the device does no more work.
    bool is_lost() const { return kind == lasting && calls_left <= 0; }

    // Count a call, and return its fault. Memory stays exhausted, since the libraries try again.
    int of_call(int possible) {
        int fault = kind & possible;
        if (!fault) return no_fault;
        long left = --calls_left;
        bool persists = fault & (lasting | device_memory | pinned_memory);
        return left == 0 || (left < 0 && persists) ? fault : no_fault;
    }
} faults;

}  // namespace
