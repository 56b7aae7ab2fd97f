// Streams and events. Each stream is a thread, so the host runs ahead of it as it does of a GPU.
#pragma once
#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>

#define EXPORT extern "C" __attribute__((visibility("default")))

// A point in a stream.
class Mark {
  public:
    void reach() {
        const std::lock_guard lock(mutex_);
        reached_ = true, time = std::chrono::steady_clock::now();
        changed_.notify_all();
    }
    bool reached() {
        const std::lock_guard lock(mutex_);
        return reached_;
    }
    void wait() {
        std::unique_lock lock(mutex_);
        changed_.wait(lock, [this] { return reached_; });
    }
    std::chrono::steady_clock::time_point time;

  private:
    std::mutex mutex_;
    std::condition_variable changed_;
    bool reached_ = false;
};

// Never freed: work may outlive the handle, and its thread ends whenever it has been idle for a second.
struct CUstream_st {
    void enqueue(std::function<void()> work) {
        const std::lock_guard lock(mutex_);
        queue_.push_back(std::move(work));
        changed_.notify_one();
        if (!std::exchange(has_thread_, true)) std::thread([this] { serve(); }).detach();
    }

    // Returns the point after all work so far.
    std::shared_ptr<Mark> mark() {
        auto end = std::make_shared<Mark>();
        if (idle()) end->reach();
        else enqueue([end] { end->reach(); });
        return end;
    }

    bool idle() {
        const std::lock_guard lock(mutex_);
        return queue_.empty();
    }

  private:
    void serve() {
        std::unique_lock lock(mutex_);
        while (changed_.wait_for(lock, std::chrono::seconds(1), [this] { return !queue_.empty(); })) {
            const auto& work = queue_.front();
            lock.unlock();
            work();
            lock.lock();
            queue_.pop_front();
        }
        has_thread_ = false;
    }

    std::mutex mutex_;
    std::condition_variable changed_;
    std::deque<std::function<void()>> queue_;  // the first is running
    bool has_thread_ = false;
};

// Returns the stream of a handle, which may be one of the constants for the current device's default stream.
CUstream_st& stream_of(CUstream_st* handle);

std::mutex& context_lock();

// Ends the process with a message on a mistake that would corrupt memory on a real GPU, or that is not modelled.
[[noreturn]] void fail(const char* message);
