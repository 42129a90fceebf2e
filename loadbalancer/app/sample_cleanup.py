"""The entry point of `clean` in the Compose file of earlier releases. See `samples.cleanup`."""

from loadbalancer.samples.cleanup import main

if __name__ == "__main__":
    main()
