#!/usr/bin/env python3
"""Django's command-line utility. Without DATABASE_URL, it uses the embedded servers of `./run up`."""

from launch.manage import main

if __name__ == "__main__":
    main()
