"""TorchTitan's own entry point for a rank under torchrun, on a host without GPUs."""

from monarch_titan.titan.compat import install_cpu_device


def main():
    install_cpu_device()
    import torchtitan.train

    torchtitan.train.main()


if __name__ == "__main__":
    main()
