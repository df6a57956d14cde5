"""Prints the devices that PyTorch offers, for a parent process that has not imported it."""

from coterie.machine.compute.torch_device import query_devices

if __name__ == "__main__":
    print(f"\n{query_devices().to_json()}")
