# python -m benchmarks.federated.privacy accuracy --write
digits:
- {unit: guest, epsilon: 1, guests: 10, accuracy: 0.125, deviation: 0.026, without_privacy: 0.947}
- {unit: guest, epsilon: 3, guests: 10, accuracy: 0.147, deviation: 0.04, without_privacy: 0.947}
- {unit: guest, epsilon: 8, guests: 10, accuracy: 0.36, deviation: 0.07, without_privacy: 0.947}
- {unit: guest, epsilon: 1, guests: 30, accuracy: 0.109, deviation: 0.065, without_privacy: 0.94}
- {unit: guest, epsilon: 3, guests: 30, accuracy: 0.421, deviation: 0.114, without_privacy: 0.94}
- {unit: guest, epsilon: 8, guests: 30, accuracy: 0.843, deviation: 0.026, without_privacy: 0.94}
- {unit: guest, epsilon: 1, guests: 100, accuracy: 0.369, deviation: 0.062, without_privacy: 0.93}
- {unit: guest, epsilon: 3, guests: 100, accuracy: 0.784, deviation: 0.027, without_privacy: 0.93}
- {unit: guest, epsilon: 8, guests: 100, accuracy: 0.905, deviation: 0.009, without_privacy: 0.93}
- {unit: record, epsilon: 1, guests: 10, accuracy: 0.623, deviation: 0.039, without_privacy: 0.947}
- {unit: record, epsilon: 3, guests: 10, accuracy: 0.868, deviation: 0.032, without_privacy: 0.947}
- {unit: record, epsilon: 8, guests: 10, accuracy: 0.919, deviation: 0.006, without_privacy: 0.947}
