// Runs a CPU kernel on several threads.
//
// Uses torch's OpenMP pool if it is loaded: its threads spin between operations and would compete with ours for cores.
// As with torch, a process forked after the pool has started must use only one thread. Without OpenMP, each launch
// starts and joins its own threads, at about 20 us each.
#include <dlfcn.h>
#include <stdint.h>

#include <atomic>
#include <system_error>
#include <thread>
#include <vector>

#define MT_EXPORT extern "C" __attribute__((visibility("default")))

namespace {

typedef void (*Kernel)(const void* operation, uint32_t begin, uint32_t end);

// The entry point behind `#pragma omp parallel`, which every OpenMP runtime exports.
typedef void (*OmpParallel)(void (*body)(void*), void* data, unsigned threads, unsigned flags);

constexpr uint32_t kShare = 512;  // blocks per work item: 65,536 elements, enough to amortize a thread's start

struct Launch {
    Kernel kernel;
    const void* operation;
    uint32_t blocks;
    std::atomic<uint64_t> next;
};

// The loop of each thread. It also works with fewer threads than were requested.
void take_shares(void* data) {
    Launch& launch = *static_cast<Launch*>(data);
    for (;;) {
        const uint64_t begin = launch.next.fetch_add(kShare), end = begin + kShare;
        if (begin >= launch.blocks) return;
        launch.kernel(launch.operation, uint32_t(begin), end < launch.blocks ? uint32_t(end) : launch.blocks);
    }
}

void run_on_own_threads(Launch& launch, uint32_t threads) {
    std::vector<std::thread> others;
    others.reserve(threads);
    while (others.size() + 1 < threads) {
        try {
            others.emplace_back(take_shares, &launch);
        } catch (const std::system_error&) {
            break;  // out of threads: the running ones do all the work
        }
    }
    take_shares(&launch);
    for (std::thread& other : others) other.join();
}

}  // namespace

// Returns the name of the best variant that this CPU supports.
MT_EXPORT const char* mt_best_variant() {
#if defined(__x86_64__)
    __builtin_cpu_init();
    if (__builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512dq") &&
        __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512cd"))
        return "avx512";
    if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma") && __builtin_cpu_supports("bmi2")) return "avx2";
#endif
    return "portable";
}

// Runs all blocks of an operation on up to `threads` threads, including the caller, and waits for them.
MT_EXPORT void mt_launch(Kernel kernel, const void* operation, uint32_t blocks, uint32_t threads) {
    const uint32_t shares = blocks / kShare + (blocks % kShare != 0);
    if (threads > shares) threads = shares;
    if (threads <= 1) return kernel(operation, 0, blocks);
    static const OmpParallel omp_parallel = reinterpret_cast<OmpParallel>(dlsym(RTLD_DEFAULT, "GOMP_parallel"));
    Launch launch{kernel, operation, blocks, {0}};
    if (omp_parallel) {
        omp_parallel(take_shares, &launch, threads, 0);
    } else {
        run_on_own_threads(launch, threads);
    }
}
