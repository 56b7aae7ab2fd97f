// NCCL's kernels for one channel, the ring and the protocol "Simple", on the thread of their stream.
//
// A kernel only moves bytes between tensors and the buffers of NCCL's proxy threads, which do the rest. Like a real
// one, it knows nothing of errors: it waits for a peer until the communicator is aborted, and then ends as if it had
// succeeded, with an incomplete result.
#include "nccl_kernels.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstring>
#include <map>
#include <vector>

#include "nccl_layout.h"
#include "reductions.h"
#include "streams.h"

namespace {

enum class Kind { kAllGather, kBroadcast, kAllReduce, kReduceScatter };

struct Function {
    Kind kind;
    Reduction reduction;
};

std::map<int, Function>& functions = *new std::map<int, Function>;
bool has_wide_offsets, has_padded_collectives;

// One slice of a message: it is received, combined with `input`, stored in `output` and sent, as far as those are set.
struct Move {
    Connection *receive, *send;
    const char* input;
    char* output;
    size_t bytes;
    uint64_t steps;
    Reduction reduction;
};

// Moves that take place in order.
using Program = std::deque<Move>;

uint64_t load(uint64_t* counter) { return std::atomic_ref(*counter).load(); }

// Returns where a connection's next step is, and tells the proxy its size if it is sent.
template <class Offset>
char* place_of(Connection& connection, const size_t* sent) {
    const uint64_t index = connection.step % kSteps;
    auto& slot = reinterpret_cast<Slot<Offset>*>(connection.slots)[index];
    if (sent) slot.size = *sent;
    return connection.buffers[2] + (slot.has_offset ? slot.offset : index * connection.step_bytes);
}

// Makes a move and returns true, unless it has to wait for a proxy.
bool try_move(const Move& move) {
    if (move.receive && load(move.receive->tail) < move.receive->step + move.steps) return false;
    if (move.send && load(move.send->head) + kSteps < move.send->step + move.steps) return false;
    const auto place = has_wide_offsets ? place_of<int64_t> : place_of<int32_t>;
    const char* const received = move.receive ? place(*move.receive, nullptr) : nullptr;
    char* const result = move.send ? place(*move.send, &move.bytes) : move.output;
    if (move.input && move.reduction.reduces()) move.reduction.apply(result, move.input, received, move.bytes);
    else std::memmove(result, move.input ? move.input : received, move.bytes);
    if (move.output) std::memmove(move.output, result, move.bytes);
    if (move.receive) std::atomic_ref(*move.receive->head).store(move.receive->step += move.steps);
    if (move.send) std::atomic_ref(*move.send->tail).store(move.send->step += move.steps);
    return true;
}

// Runs programs side by side. Returns false if the communicator is aborted first.
bool run(std::vector<Program> programs, const Communicator& communicator) {
    for (useconds_t pause = 0; !std::ranges::all_of(programs, &Program::empty);) {
        pause = std::min<useconds_t>(pause + 20, 1000);
        for (Program& program : programs)
            for (; !program.empty() && try_move(program.front()); pause = 0) program.pop_front();
        if (pause && std::atomic_ref(*communicator.aborted).load()) return false;
        if (pause) usleep(pause);
    }
    return true;
}

size_t round_up(size_t value, size_t unit) { return (value + unit - 1) / unit * unit; }

// Plans a collective. The number of steps of each chunk must be the one that NCCL's host code gives its proxies.
class Ring {
  public:
    Ring(const Communicator& communicator, const Collective& work, Function function)
        : channel_(*communicator.channels),
          size_(communicator.size),
          work_(work),
          function_(function),
          bytes_(work.count * function.reduction.element_bytes()),
          slices_(function.kind == Kind::kBroadcast ? 1 : 2),
          receive_(channel_.peers[channel_.previous]->receive[0]),
          send_(channel_.peers[channel_.next]->send[0]) {
        function_.reduction.argument = work.argument;
    }

    Program plan() {
        // A slice has as many steps as a chunk has slices, and each collective begins with a whole chunk.
        for (Connection* each : {&receive_, &send_}) each->step = round_up(each->step, slices_ * slices_);
        if (receive_.head) std::atomic_ref(*receive_.head).store(receive_.step);
        const size_t chunk = work_.chunk_grains * 512, stride = chunk * (function_.kind == Kind::kAllReduce ? size_ : 1);
        for (size_t begin = 0; begin < bytes_; begin += stride) {
            const size_t bytes = std::min(stride, bytes_ - begin);
            switch (function_.kind) {
                case Kind::kAllReduce: all_reduce(begin, bytes); break;
                case Kind::kAllGather: all_gather(begin, bytes); break;
                case Kind::kReduceScatter: reduce_scatter(begin, bytes); break;
                case Kind::kBroadcast: broadcast(begin, bytes);
            }
        }
        return std::move(program_);
    }

  private:
    // Each part goes around the ring twice: first it collects the values, then it hands out their reduction.
    void all_reduce(size_t begin, size_t bytes) {
        const size_t part = round_up((bytes + size_ - 1) / size_, 16);
        for (int hop = 0; hop < 2 * size_ - 1; hop++) {
            const size_t offset = std::min(bytes, (channel_.place + 2 * size_ - 1 - hop) % size_ * part);
            const char* input = hop < size_ ? work_.input + begin + offset : nullptr;
            char* output = hop >= size_ - 1 ? work_.output + begin + offset : nullptr;
            add(hop > 0, hop < 2 * size_ - 2, input, output, std::min(part, bytes - offset));
        }
    }

    void all_gather(size_t begin, size_t bytes) {
        for (int hop = 0; hop < size_; hop++) {
            char* output = work_.output + channel_.ranks[(size_ - hop) % size_] * bytes_ + begin;
            add(hop > 0, hop < size_ - 1, hop == 0 ? work_.input + begin : nullptr, output, bytes);
        }
    }

    void reduce_scatter(size_t begin, size_t bytes) {
        for (int hop = 0; hop < size_; hop++) {
            const char* input = work_.input + channel_.ranks[size_ - 1 - hop] * bytes_ + begin;
            add(hop > 0, hop < size_ - 1, input, hop == size_ - 1 ? work_.output + begin : nullptr, bytes);
        }
    }

    void broadcast(size_t begin, size_t bytes) {
        const bool is_root = channel_.ranks[0] == int(work_.root), is_last = channel_.ranks[1] == int(work_.root);
        add(!is_root, !is_last, is_root ? work_.input + begin : nullptr, work_.output + begin, bytes);
    }

    void add(bool receives, bool sends, const char* input, char* output, size_t bytes) {
        const size_t slice = round_up((bytes + slices_ - 1) / slices_, 16);
        for (size_t index = 0; index < slices_; index++) {
            const size_t offset = std::min(bytes, index * slice);
            program_.push_back({receives ? &receive_ : nullptr, sends ? &send_ : nullptr, input ? input + offset : nullptr,
                                output ? output + offset : nullptr, std::min(slice, bytes - offset), slices_,
                                function_.reduction});
        }
    }

    const Channel& channel_;
    const int size_;
    const Collective work_;
    Function function_;
    const size_t bytes_, slices_;
    Connection &receive_, &send_;
    Program program_;
};

// Plans one direction of a message. The size of its chunks is an 8-bit float with 3 bits of mantissa.
Program plan_message(const Move& whole, uint8_t coded_chunk) {
    const size_t chunk = coded_chunk < 8 ? coded_chunk : size_t(8 + coded_chunk % 8) << (coded_chunk / 8 - 1);
    Program program;
    for (size_t offset = 0; offset < whole.bytes || program.empty(); offset += chunk) {
        Move& part = program.emplace_back(whole);
        part.bytes = std::min(chunk, whole.bytes - offset);
        if (part.send) part.input += offset;
        else part.output += offset;
    }
    return program;
}

void plan_messages(const Communicator& communicator, const Messages& work, std::vector<Program>& programs) {
    if (work.flags & 0x3f) fail("a message uses the protocol LL or registered buffers");
    Peer** const peers = communicator.channels->peers;
    if (work.to == communicator.rank) {
        std::memmove(work.output, work.input, work.send_bytes);
        return;
    }
    if (work.sends) {
        const Move whole{nullptr, &peers[work.to]->send[1], work.input, nullptr, work.send_bytes, 1};
        programs.push_back(plan_message(whole, work.send_chunk));
    }
    if (work.receives) {
        const Move whole{&peers[work.from]->receive[1], nullptr, nullptr, work.output, work.receive_bytes, 1};
        programs.push_back(plan_message(whole, work.receive_chunk));
    }
}

template <class Work>
std::vector<Work> works_of(const Arguments& arguments, const Batch& batch) {
    std::vector<Work> works;
    for (uint64_t left = batch.works; left; left &= left - 1) {
        char* const work = reinterpret_cast<char*>(&works.emplace_back());
        const size_t offset = batch.offset + std::countr_zero(left) * sizeof(Work);
        for (size_t byte = 0; byte < sizeof(Work); byte++)
            work[byte] = arguments.works_are_in_fifo ? arguments.fifo[(offset + byte) & arguments.fifo_mask]
                                                     : reinterpret_cast<const char*>(&arguments)[offset + byte];
    }
    return works;
}

std::vector<Collective> collectives_of(const Arguments& arguments, const Batch& batch) {
    if (!has_padded_collectives) return works_of<Collective>(arguments, batch);
    const auto padded = works_of<PaddedCollective>(arguments, batch);
    return {padded.begin(), padded.end()};
}

}  // namespace

// The table has a row for each collective, reduction, type, algorithm and protocol, in this order.
void use_nccl(int version, const int* function_ids) {
    if (std::ranges::count(kVersions, version) == 0) fail("nccl_layout.h does not know this version of NCCL");
    has_wide_offsets = version > kVersions[1];
    has_padded_collectives = version == kVersions[1];
    constexpr int kProtocols = 3, kSimple = 2, kReductions = int(Reduction::kOperators) * Reduction::kTypes;
    const int* row = function_ids + 1;  // after that of sends and receives
    const auto take = [&](Kind kind, int reductions, int algorithms, int ring) {
        for (int index = 0; index < reductions; index++, row += algorithms * kProtocols)
            functions[row[ring * kProtocols + kSimple]] = {kind, reductions == 1 ? Reduction() : Reduction(index)};
    };
    take(Kind::kAllGather, 1, 4, 0);
    take(Kind::kBroadcast, 1, 1, 0);
    row += kProtocols;  // batches of broadcasts
    take(Kind::kAllReduce, kReductions, 6, 1);
    row += kReductions * kProtocols;  // reductions to one rank
    take(Kind::kReduceScatter, kReductions, 4, 0);
}

void run_nccl_kernel(const char* bytes) {
    const auto& arguments = *reinterpret_cast<const Arguments*>(bytes);
    const Communicator& communicator = *arguments.communicator;
    if (arguments.channels != 1) fail("a kernel has several channels");
    std::vector<Program> messages;
    for (const Batch* batch = reinterpret_cast<const Batch*>(&arguments + 1);; batch += batch->next) {
        if (batch->is_collective) {
            if (!functions.contains(batch->function)) fail("a collective is not one of the ring with the protocol Simple");
            for (const Collective& work : collectives_of(arguments, *batch))
                if (!run({Ring(communicator, work, functions.at(batch->function)).plan()}, communicator)) return;
        } else {
            for (const Messages& work : works_of<Messages>(arguments, *batch)) plan_messages(communicator, work, messages);
            if (!batch->extends && !run(std::exchange(messages, {}), communicator)) return;
        }
        if (batch->next == 0) return;
    }
}
