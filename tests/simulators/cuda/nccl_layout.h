// The memory that NCCL's host code shares with its kernels, as far as the ring and the protocol "Simple" use it.
//
// The offsets are the same in NCCL 2.29.7, 2.30.7 and 2.32.3, except in Slot and Collective. For another version,
// compare them with `gdb -batch -ex 'ptype /o struct NAME' libnccl.so.2`.
#pragma once
#include <cstddef>
#include <cstdint>

constexpr int kVersions[] = {22907, 23007, 23203};

// Steps in the buffer of a connection.
constexpr uint64_t kSteps = 8;

// ncclConnInfo: one direction between a kernel and the proxy thread that serves a peer.
struct Connection {
    char* buffers[3];  // one for each protocol; "Simple" is the last
    void* handles[3];
    uint64_t *tail, *head;  // steps that the sender has written, and that the receiver has read
    int flags, shared, step_bytes;
    void* exchanges[2];
    char* slots;
    uint64_t step;
    char unused[40];
};

// ncclConnFifo: a step's place in the buffer, if the proxy chooses it, and its size.
template <class Offset>
struct Slot {
    int has_offset;
    Offset offset;
    int64_t size;
    void* pointer;
};

// ncclDevChannelPeer: connection 0 is for collectives, 1 for sends and receives.
struct Peer {
    Connection send[2], receive[2];
};

// ncclDevChannel, with its ncclRing.
struct Channel {
    Peer** peers;
    int previous, next;
    int* ranks;  // in the order of the ring, beginning with this one
    int* places;
    int place;
};

// ncclKernelComm.
struct Communicator {
    int rank, size, node, nodes;
    int buffer_bytes[3];
    char unused[20];
    uint32_t* aborted;
    Channel* channels;
};

// ncclDevWorkBatch.
struct Batch {
    uint32_t next : 14, extends : 1, is_collective : 2, function : 11;
    uint32_t offset;
    uint64_t works;  // one bit for each
};

// ncclDevKernelArgs. The batches follow it.
struct Arguments {
    Communicator* communicator;
    uint64_t channels;  // one bit for each
    uint8_t works_are_in_fifo;
    uint32_t fifo_mask;
    char* fifo;
};

// ncclDevWorkColl.
struct Collective {
    uint32_t flags, root;
    char *output, *input;
    char unused[32];
    size_t count, other_counts[2];
    uint64_t chunk_grains : 21;  // of 512 bytes
    uint64_t argument;
};

// The same in 2.30.7.
struct PaddedCollective {
    uint32_t flags, root;
    char padding[16];
    char *output, *input;
    char unused[40];
    size_t count, other_counts[2];
    uint64_t chunk_grains : 21;
    uint64_t argument, more_padding;

    operator Collective() const { return {flags, root, output, input, {}, count, {}, chunk_grains, argument}; }
};

// ncclDevWorkP2p: a send and a receive.
struct Messages {
    char *input, *output;
    size_t send_bytes, receive_bytes;
    int to, from;
    uint8_t channels, first_channel, sends, receives, send_chunk, receive_chunk, flags;
};

static_assert(sizeof(Connection) == 152 && offsetof(Communicator, aborted) == 48 && sizeof(Arguments) == 32);
static_assert(sizeof(Collective) == 96 && sizeof(PaddedCollective) == 128 && sizeof(Messages) == 48);
