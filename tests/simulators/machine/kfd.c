// A stand-in for amdgpu, the Linux driver, so that AMD's HIP runtime starts without a GPU. It is preloaded.
//
// Device files are anonymous files, device memory is host memory, and the driver's description of the GPUs is read from
// the folder KFD_TOPOLOGY. A thread takes the packets off the runtime's queues, and hands each dispatch to
// `kfd_on_dispatch`.
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/kfd_ioctl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NEXT(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

enum { kGpuId = 1234 };  // as in hip_runtime.py

// Files.

enum { kMostFiles = 4096 };
static bool device_files[kMostFiles];

static bool is_device(int file) { return file >= 0 && file < kMostFiles && device_files[file]; }

static int open_device(void) {
    const int file = memfd_create("kfd", MFD_CLOEXEC);
    if (file < 0 || file >= kMostFiles) abort();
    device_files[file] = true;
    return file;
}

static bool starts_with(const char* text, const char* start) { return strncmp(text, start, strlen(start)) == 0; }

static const char* redirected(const char* path) {
    static const char topology[] = "/sys/devices/virtual/kfd/kfd/topology";
    static __thread char ours[PATH_MAX];
    if (!starts_with(path, topology)) return path;
    snprintf(ours, sizeof ours, "%s%s", getenv("KFD_TOPOLOGY"), path + strlen(topology));
    return ours;
}

FILE* fopen(const char* path, const char* mode) { return NEXT(fopen)(redirected(path), mode); }

DIR* opendir(const char* path) { return NEXT(opendir)(redirected(path)); }

int open(const char* path, int flags, ...) {
    if (strcmp(path, "/dev/kfd") == 0 || starts_with(path, "/dev/dri/render")) return open_device();
    va_list rest;
    va_start(rest, flags);
    const mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return NEXT(open)(redirected(path), flags, mode);
}

int close(int file) {
    if (is_device(file)) device_files[file] = false;
    return syscall(SYS_close, file);
}

void* mmap(void* address, size_t size, int rights, int flags, int file, off_t offset) {
    if (!is_device(file)) return (void*)syscall(SYS_mmap, address, size, rights, flags, file, offset);
    const int anonymous = (flags & MAP_FIXED) | MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    return (void*)syscall(SYS_mmap, address, size, PROT_READ | PROT_WRITE, anonymous, -1, 0L);
}

// Queues and their packets.

enum PacketType { kNotWritten = 1, kDispatch = 2 };

struct Signal {
    int64_t kind, value;
};

struct Packet {
    uint8_t type;
    uint8_t body[55];
    struct Signal* completion;
};

struct Queue {
    struct Packet* packets;  // a ring; null once the queue is destroyed
    uint64_t capacity;
    volatile uint64_t *read, *written;
};

void (*kfd_on_dispatch)(const struct Packet*);

enum { kMostQueues = 64 };
static struct Queue queues[kMostQueues];
static int queue_count;
static pthread_mutex_t queues_lock = PTHREAD_MUTEX_INITIALIZER;

static void drain(struct Queue* queue) {
    while (queue->packets && *queue->read < *queue->written) {
        struct Packet* packet = &queue->packets[*queue->read % queue->capacity];
        const uint8_t type = __atomic_load_n(&packet->type, __ATOMIC_ACQUIRE);
        if (type == kNotWritten) return;
        if (type == kDispatch && kfd_on_dispatch) kfd_on_dispatch(packet);
        struct Signal* completion = packet->completion;
        packet->type = kNotWritten;
        __atomic_fetch_add(queue->read, 1, __ATOMIC_RELEASE);
        if (completion) __atomic_fetch_sub(&completion->value, 1, __ATOMIC_RELEASE);
    }
}

static void* serve_queues(void* unused) {
    while (true) {
        pthread_mutex_lock(&queues_lock);
        for (int i = 0; i < queue_count; i++) drain(&queues[i]);
        pthread_mutex_unlock(&queues_lock);
        usleep(200);
    }
    return unused;
}

static void create_queue(struct kfd_ioctl_create_queue_args* call) {
    pthread_mutex_lock(&queues_lock);
    if (queue_count == kMostQueues) abort();
    call->queue_id = queue_count++;
    call->doorbell_offset = sizeof(uint64_t) * call->queue_id;
    queues[call->queue_id] = (struct Queue){
        .packets = (struct Packet*)call->ring_base_address,
        .capacity = call->ring_size / sizeof(struct Packet),
        .read = (uint64_t*)call->read_pointer_address,
        .written = (uint64_t*)call->write_pointer_address,
    };
    pthread_mutex_unlock(&queues_lock);
    pthread_t thread;
    if (call->queue_id == 0) pthread_create(&thread, NULL, serve_queues, NULL);
}

static void destroy_queue(struct kfd_ioctl_destroy_queue_args* call) {
    pthread_mutex_lock(&queues_lock);
    queues[call->queue_id].packets = NULL;
    pthread_mutex_unlock(&queues_lock);
}

// The driver's other calls.

static uint32_t new_handle(void) {
    static uint32_t last;
    return __atomic_add_fetch(&last, 1, __ATOMIC_RELAXED);
}

static void get_version(struct kfd_ioctl_get_version_args* call) {
    *call = (struct kfd_ioctl_get_version_args){.major_version = 1, .minor_version = 14};
}

static void get_apertures(struct kfd_ioctl_get_process_apertures_new_args* call) {
    call->num_of_nodes = 1;
    *(struct kfd_process_device_apertures*)call->kfd_process_device_apertures_ptr =
        (struct kfd_process_device_apertures){
            .lds_base = 1ull << 48,
            .lds_limit = (1ull << 48) + UINT32_MAX,
            .scratch_base = 2ull << 48,
            .scratch_limit = (2ull << 48) + UINT32_MAX,
            .gpuvm_base = 1 << 16,
            .gpuvm_limit = (1ull << 47) - 1,
            .gpu_id = kGpuId,
        };
}

// The runtime has reserved the addresses.
static void allocate(struct kfd_ioctl_alloc_memory_of_gpu_args* call) {
    call->handle = new_handle();
    call->mmap_offset = call->handle << 32;
    mprotect((void*)call->va_addr, call->size, PROT_READ | PROT_WRITE);
}

static void map(struct kfd_ioctl_map_memory_to_gpu_args* call) { call->n_success = call->n_devices; }

static void unmap(struct kfd_ioctl_unmap_memory_from_gpu_args* call) { call->n_success = call->n_devices; }

static void get_clocks(struct kfd_ioctl_get_clock_counters_args* call) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    call->system_clock_freq = 1000000000;
    call->system_clock_counter = now.tv_sec * call->system_clock_freq + now.tv_nsec;
    call->gpu_clock_counter = call->cpu_clock_counter = call->system_clock_counter;
}

static void create_event(struct kfd_ioctl_create_event_args* call) {
    call->event_id = call->event_slot_index = new_handle() % KFD_SIGNAL_EVENT_LIMIT;
}

// No event ever comes: without interrupts, the runtime polls its signals.
static void wait_for_events(struct kfd_ioctl_wait_events_args* call) {
    usleep(1000);
    call->wait_result = KFD_IOC_WAIT_RESULT_TIMEOUT;
}

// A negative mode asks for the current one.
static void set_xnack(struct kfd_ioctl_set_xnack_mode_args* call) {
    if (call->xnack_enabled < 0) call->xnack_enabled = 0;
}

// By number only: the sizes of the arguments differ between versions of the header. Other calls just succeed.
static void answer(unsigned number, void* call) {
    switch (number) {
        case _IOC_NR(AMDKFD_IOC_GET_VERSION): get_version(call); break;
        case _IOC_NR(AMDKFD_IOC_GET_PROCESS_APERTURES_NEW): get_apertures(call); break;
        case _IOC_NR(AMDKFD_IOC_ALLOC_MEMORY_OF_GPU): allocate(call); break;
        case _IOC_NR(AMDKFD_IOC_MAP_MEMORY_TO_GPU): map(call); break;
        case _IOC_NR(AMDKFD_IOC_UNMAP_MEMORY_FROM_GPU): unmap(call); break;
        case _IOC_NR(AMDKFD_IOC_GET_CLOCK_COUNTERS): get_clocks(call); break;
        case _IOC_NR(AMDKFD_IOC_CREATE_EVENT): create_event(call); break;
        case _IOC_NR(AMDKFD_IOC_WAIT_EVENTS): wait_for_events(call); break;
        case _IOC_NR(AMDKFD_IOC_SET_XNACK_MODE): set_xnack(call); break;
        case _IOC_NR(AMDKFD_IOC_CREATE_QUEUE): create_queue(call); break;
        case _IOC_NR(AMDKFD_IOC_DESTROY_QUEUE): destroy_queue(call); break;
    }
}

int ioctl(int file, unsigned long request, ...) {
    va_list rest;
    va_start(rest, request);
    void* call = va_arg(rest, void*);
    va_end(rest);
    if (!is_device(file)) return syscall(SYS_ioctl, file, request, call);
    if (_IOC_TYPE(request) != AMDKFD_IOCTL_BASE) return -1;
    answer(_IOC_NR(request), call);
    return 0;
}

// libdrm, through which the runtime asks the graphics side of the driver. A device's handle is its file.

int drmOpenRender(int minor) { return open_device(); }

int amdgpu_device_initialize(int file, uint32_t* major, uint32_t* minor, intptr_t* device) {
    *device = file;
    return 0;
}

int amdgpu_device_deinitialize(intptr_t device) { return 0; }

int amdgpu_device_get_fd(intptr_t device) { return open_device(); }

const char* amdgpu_get_marketing_name(intptr_t device) { return "Interpreter"; }

// The runtime divides by a clock rate among the first 64 words.
int amdgpu_query_gpu_info(intptr_t device, uint32_t* words) {
    for (int i = 0; i < 64; i++) words[i] = 100000;
    return 0;
}
