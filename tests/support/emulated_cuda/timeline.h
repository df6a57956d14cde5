// Gives the host and each stream a modelled clock, and finds the accesses that nothing orders.
// Kernels still run at once. Each stream numbers its work, and a `Point` holds the last number of
// each stream that is known to have ended, as a vector clock does.
#pragma once
#include <c10/util/Exception.h>

#include <array>
#include <mutex>
#include <vector>

#include "prices.h"
#include "state.h"

namespace timeline {
constexpr int NUM_STREAMS = 33;  // the default stream, and PyTorch's pool
constexpr int QUEUE_LENGTH = 1024;  // The driver blocks a host that is further ahead of a stream.

struct Point {
  std::array<int64_t, NUM_STREAMS> numbers{};
  int64_t time_ns = 0;

  void follow(const Point& other) {
    for (int i = 0; i < NUM_STREAMS; i++) numbers[i] = std::max(numbers[i], other.numbers[i]);
    time_ns = std::max(time_ns, other.time_ns);
  }
};

struct Mark {  // one kernel or copy
  int stream = 0;
  int64_t number = 0;

  bool precedes(const Point& point) const { return number <= point.numbers[stream]; }
};

struct Access {
  Mark mark;
  int64_t begin, end;  // in bytes
  bool is_write;
};

struct Memory {
  int stream;  // that allocated it
  uint64_t recorded_streams = 0;  // a bit for each call of `record_stream`
  std::vector<Access> accesses;
};

inline auto& mutex = *new std::recursive_mutex;
inline Point host, streams[NUM_STREAMS];
inline int64_t ends_ns[NUM_STREAMS][QUEUE_LENGTH], busy_until_ns = 0;
inline Mark last_kernel;  // of a training thread
inline bool was_freed_early = false;
inline thread_local int current = 0;
// A thread that has launched a product trains. Other threads wait beside it, on their own clocks.
inline thread_local bool is_training = false;
inline thread_local int64_t woke_ns = 0;

inline int64_t now_ns() { return std::max(host.time_ns, woke_ns); }

inline void publish() { state.modelled_ns = std::max(host.time_ns, busy_until_ns); }

inline void spend(int64_t duration_ns) {
  std::lock_guard lock(mutex);
  host.time_ns += duration_ns;
  publish();
}

// Returns the point at which work that is queued on a stream now would begin.
inline Point tail(int stream) {
  std::lock_guard lock(mutex);
  streams[stream].follow(host);
  streams[stream].time_ns = std::max(streams[stream].time_ns, woke_ns);
  return streams[stream];
}

inline Point tail_of_device() {
  std::lock_guard lock(mutex);
  Point point = host;
  for (const Point& stream : streams) point.follow(stream);
  return point;
}

inline Mark enqueue(int64_t duration_ns, bool is_kernel) {
  std::lock_guard lock(mutex);
  Point& stream = streams[current];
  Mark mark{current, ++stream.numbers[current]};
  int64_t& end_ns = ends_ns[current][mark.number % QUEUE_LENGTH];
  host.time_ns = std::max(host.time_ns + prices::LAUNCH_NS, is_training ? end_ns : 0);
  int64_t begin_ns = tail(current).time_ns;
  end_ns = stream.time_ns = begin_ns + duration_ns;
  if (is_kernel && end_ns > busy_until_ns) {
    state.busy_ns += end_ns - std::max(begin_ns, busy_until_ns);
    busy_until_ns = end_ns;
  }
  if (is_kernel && is_training) last_kernel = mark;
  publish();
  return mark;
}

inline void block(int stream, const Point& point) {
  std::lock_guard lock(mutex);
  streams[stream].follow(point);
}

// Moves the calling thread to a point.
inline void reach(Point point) {
  std::lock_guard lock(mutex);
  woke_ns = std::max(woke_ns, point.time_ns);
  if (!is_training) point.time_ns = 0;
  host.follow(point);
  publish();
}

// A wait stalls the device if the training thread has queued no kernel behind its end.
inline void wait(Point point) {
  std::lock_guard lock(mutex);
  if (is_training && last_kernel.precedes(point) && !last_kernel.precedes(host)) state.stalls++;
  point.time_ns = std::max(point.time_ns, now_ns()) + prices::WAKE_NS;
  reach(point);
}

// No clock runs while a thread polls, so its third query without a launch between them succeeds.
inline bool has_passed(const Point& point) {
  static thread_local int64_t polled_ns = -1, num_polls = 0;
  std::lock_guard lock(mutex);
  if (point.time_ns > now_ns()) {
    num_polls = std::exchange(polled_ns, host.time_ns) == host.time_ns ? num_polls + 1 : 1;
    if (num_polls < 3) return false;
  }
  reach(point);
  return true;
}

inline bool has_ended(const Mark& mark) {
  std::lock_guard lock(mutex);
  return mark.precedes(host);
}

// The caching allocator hands out memory that earlier kernels of its stream may still use.
inline Memory allocated(int64_t num_bytes) {
  std::lock_guard lock(mutex);
  return {current, 0, {{{current, streams[current].numbers[current]}, 0, num_bytes, true}}};
}

inline void touch(Memory& memory, const Access& access, const std::string& name) {
  std::lock_guard lock(mutex);
  int stream = access.mark.stream;
  for (const Access& other : memory.accesses) {
    bool overlaps = other.begin < access.end && access.begin < other.end;
    bool conflicts = overlaps && (access.is_write || other.is_write);
    TORCH_CHECK(!conflicts || other.mark.precedes(streams[stream]), "No event orders `", name,
                "` on stream ", stream, " after a ", other.is_write ? "write" : "read",
                " of the same memory on stream ", other.mark.stream,
                ". Call wait_stream or wait_event first.");
  }
  std::erase_if(memory.accesses, [&](const Access& other) {
    bool is_covered = access.begin <= other.begin && other.end <= access.end;
    bool is_replaced = other.mark.stream == stream && (access.is_write || !other.is_write);
    return (is_covered && is_replaced) || other.mark.precedes(host);
  });
  memory.accesses.push_back(access);
}

// A deleter must not throw, so the next launch reports the error.
inline void release(const Memory& memory) {
  std::lock_guard lock(mutex);
  for (const Access& access : memory.accesses) {
    bool is_recorded = memory.recorded_streams >> access.mark.stream & 1;
    bool is_ordered = access.mark.precedes(streams[memory.stream]) || access.mark.precedes(host);
    if (!is_recorded && !is_ordered) was_freed_early = true;
  }
}

inline void check_released() {
  std::lock_guard lock(mutex);
  TORCH_CHECK(!std::exchange(was_freed_early, false),
              "A tensor was freed while another stream could still use it. "
              "Call record_stream, or keep the tensor until an event orders that use.");
}
}  // namespace timeline
