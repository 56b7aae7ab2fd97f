// Connects NCCL's own library to the stand-in, and ends the process if a communicator is misused.
//
// NCCL has the CUDA runtime linked in, where no preloaded library can replace it. Its symbol table names those
// functions, so each gets a jump to ours, in this process's memory.
#include <dlfcn.h>
#include <elf.h>
#include <fcntl.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdlib>
#include <cstring>
#include <map>
#include <set>
#include <span>
#include <string>
#include <string_view>

#include "nccl_kernels.h"
#include "streams.h"

// Whether connecting ignores `blocking = 0`, as in RCCL before ROCm 10.1.
__attribute__((visibility("default"))) bool stand_in_connects_blocking = false;

namespace {

void jump(char* from, const void* to) {
    constexpr unsigned char kJump[] = {0xff, 0x25, 0, 0, 0, 0};  // x86-64: to the address that follows
    char* const page = from - uintptr_t(from) % getpagesize();
    if (mprotect(page, 2 * getpagesize(), PROT_READ | PROT_WRITE | PROT_EXEC)) fail("cannot write to NCCL's code");
    std::memcpy(from, kJump, sizeof kJump);
    std::memcpy(from + sizeof kJump, &to, sizeof to);
}

// Calls `visit` with the name and the address of each symbol of a loaded library, also of those that it hides.
void for_symbols(void* library, const std::function<void(const char*, char*)>& visit) {
    link_map* loaded;
    dlinfo(library, RTLD_DI_LINKMAP, &loaded);
    const int file = open(loaded->l_name, O_RDONLY | O_CLOEXEC);
    const size_t size = lseek(file, 0, SEEK_END);
    char* const image = static_cast<char*>(mmap(nullptr, size, PROT_READ, MAP_PRIVATE, file, 0));
    const auto& header = *reinterpret_cast<const Elf64_Ehdr*>(image);
    const std::span sections(reinterpret_cast<const Elf64_Shdr*>(image + header.e_shoff), header.e_shnum);
    for (const Elf64_Shdr& section : sections) {
        if (section.sh_type != SHT_SYMTAB) continue;
        const auto* first = reinterpret_cast<const Elf64_Sym*>(image + section.sh_offset);
        for (const Elf64_Sym& symbol : std::span(first, section.sh_size / sizeof(Elf64_Sym)))
            visit(image + sections[section.sh_link].sh_offset + symbol.st_name,
                  reinterpret_cast<char*>(loaded->l_addr + symbol.st_value));
    }
    munmap(image, size);
    close(file);
}

void* attach() {
    void *const nccl = dlopen("libnccl.so.2", RTLD_NOW | RTLD_NOLOAD), *const ours = dlopen("libcuda.so.1", RTLD_NOW);
    const int* function_ids = nullptr;
    for_symbols(nccl, [&](const char* name, char* address) {
        if (std::string_view(name) == "ncclDevFuncRowToId") function_ids = reinterpret_cast<const int*>(address);
        if (!std::string_view(name).starts_with("cuda")) return;
        if (const void* replacement = dlsym(ours, name)) jump(address, replacement);
    });
    if (function_ids == nullptr) fail("this build of NCCL has no symbol table");
    int version;
    reinterpret_cast<int (*)(int*)>(dlsym(nccl, "ncclGetVersion"))(&version);
    use_nccl(version, function_ids);
    // Each process is a host of its own, so that all bytes go through NCCL's network transport.
    setenv("NCCL_HOSTID", std::to_string(getpid()).c_str(), 1);
    return nccl;
}

template <class... Arguments>
int call(const char* name, Arguments... arguments) {
    static void* const nccl = attach();
    return reinterpret_cast<int (*)(Arguments...)>(dlsym(nccl, name))(arguments...);
}

enum class Life { kAlive, kAborting, kFreed };

// Never destroyed: threads still use them while the process exits.
auto& mutex = *new std::mutex;
auto& lives = *new std::map<void*, Life>;
auto& nonblocking = *new std::map<void*, bool>;
auto& polled = *new std::set<void*>;

bool is_in_nccl(void* address) {
    dl_find_object found;
    return _dl_find_object(address, &found) == 0 && std::strstr(found.dlfo_link_map->l_name, "libnccl");
}

// Ends the process if a communicator is past `latest`. NCCL's calls of its own functions come here too, and are free.
void require(void* communicator, Life latest, const char* name, void* caller) {
    const std::lock_guard lock(mutex);
    if (lives[communicator] <= latest || is_in_nccl(caller)) return;
    fail((std::string(name) + " was called for a communicator that is aborted").c_str());
}
#define REQUIRE(communicator, latest) require(communicator, Life::latest, __func__, __builtin_return_address(0))

// The first fields of ncclConfig_t.
struct Config {
    size_t size;
    unsigned magic, version;
    int blocking;
};

int created(int result, void** communicator, const Config* config) {
    constexpr int kInProgress = 7;
    while (result == kInProgress && stand_in_connects_blocking) {
        usleep(1000);
        call("ncclCommGetAsyncError", *communicator, &result);
    }
    const std::lock_guard lock(mutex);
    lives[*communicator] = Life::kAlive, nonblocking[*communicator] = config && config->blocking == 0;
    return result;
}

int release(const char* name, void* communicator) {
    if (communicator == nullptr) return 0;
    std::unique_lock lock(mutex);
    if (std::exchange(lives[communicator], Life::kAborting) != Life::kAlive) fail("a communicator was aborted twice");
    lock.unlock();
    const int result = call(name, communicator);
    lock.lock();
    if (lives[communicator] == Life::kAborting) lives[communicator] = Life::kFreed;  // unless a new one has its address
    return result;
}

struct UniqueId {
    char bytes[128];
};

}  // namespace

EXPORT int ncclGetUniqueId(UniqueId* id) { return call(__func__, id); }
EXPORT int ncclCommAbort(void* communicator) { return release(__func__, communicator); }
EXPORT int ncclCommDestroy(void* communicator) { return release(__func__, communicator); }

EXPORT int ncclCommInitRankConfig(void** out, int size, UniqueId id, int rank, Config* config) {
    return created(call(__func__, out, size, id, rank, config), out, config);
}

EXPORT int ncclCommInitRankScalable(void** out, int size, int rank, int ids, UniqueId* first, Config* config) {
    return created(call(__func__, out, size, rank, ids, first, config), out, config);
}

EXPORT int ncclCommSplit(void* parent, int color, int key, void** out, Config* config) {
    return created(call(__func__, parent, color, key, out, config), out, config);
}

// Polling during an abort is how a waiting thread learns of it. A poll frees a nonblocking call that has ended, without
// a lock, so two at once may free it twice. Each takes longer here, so that they meet more often.
EXPORT int ncclCommGetAsyncError(void* communicator, int* error) {
    REQUIRE(communicator, kAborting);
    const bool is_nccls_own = is_in_nccl(__builtin_return_address(0));
    std::unique_lock lock(mutex);
    const bool is_exclusive = !is_nccls_own && nonblocking[communicator] && lives[communicator] == Life::kAlive;
    if (is_exclusive && !polled.insert(communicator).second) fail("two threads poll a nonblocking communicator at once");
    lock.unlock();
    if (is_exclusive) usleep(100);
    const int result = call(__func__, communicator, error);
    lock.lock();
    if (is_exclusive) polled.erase(communicator);
    return result;
}

// A collective whose argument number COMMUNICATOR is the communicator. All arguments are integers or pointers.
#define GUARDED(NAME, COMMUNICATOR)                                                                   \
    EXPORT int NAME(void* a0, void* a1, void* a2, void* a3, void* a4, void* a5, void* a6, void* a7) { \
        REQUIRE(a##COMMUNICATOR, kAlive);                                                             \
        return call(#NAME, a0, a1, a2, a3, a4, a5, a6, a7);                                           \
    }

GUARDED(ncclAllReduce, 5)
GUARDED(ncclReduceScatter, 5)
GUARDED(ncclBroadcast, 5)
GUARDED(ncclAllGather, 4)
GUARDED(ncclAlltoAll, 4)
GUARDED(ncclSend, 4)
GUARDED(ncclRecv, 4)
GUARDED(ncclCommCount, 0)
GUARDED(ncclCommUserRank, 0)
GUARDED(ncclCommRegister, 0)
GUARDED(ncclCommDeregister, 0)
