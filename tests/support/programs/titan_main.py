"""TorchTitan's own entry point for a rank under torchrun, on a host without GPUs."""

from monarch_titan import titan


def main():
    titan.install_cpu_device()
    import torchtitan.train

    torchtitan.train.main()


if __name__ == "__main__":
    main()
