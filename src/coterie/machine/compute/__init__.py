"""The devices that compute: their kinds, memory, speed, precision and health."""
