// The counters and the settings that the library shares with Python.
#pragma once
#include <atomic>
#include <cstdint>

// `State` in startup/emulated_device.py has the same fields in the same order.
struct State {
  std::atomic<int64_t> launches, waits, stalls, to_host_bytes, to_device_bytes;
  std::atomic<int64_t> modelled_ns, busy_ns;
  std::atomic<int64_t> allocated_bytes, peak_bytes, reserved_bytes, peak_reserved_bytes;
  std::atomic<int64_t> total_bytes, num_devices, lacks_float64, is_forked, has_failed;
  std::atomic<int64_t> major, is_apple, is_hollow;
  std::atomic<int64_t> float32_per_ns, float16_per_ns, memory_bytes_per_ns, link_bytes_per_us;
};
extern "C" {
State state;
}
