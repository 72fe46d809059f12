# Runs .ci/run, which is the whole of CI. Add checks there, so that they also run outside GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The version of a package counts the commits since the last tag.
          fetch-depth: 0
          persist-credentials: false

      - uses: actions/setup-node@v4
        with:
          node-version: 26

      # The key changes with every commit, because a cache entry cannot be updated.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/heliofs
          key: heliofs-rust-1.100-${{ hashFiles('Cargo.lock') }}-${{ github.sha }}
          restore-keys: |
            heliofs-rust-1.100-${{ hashFiles('Cargo.lock') }}-
            heliofs-rust-1.100-

      # The scripts are written for Debian. The tests mount file systems and create network
      # namespaces and loop devices, so they need root and a privileged container. Its /tmp is a
      # volume because the tests need a file system that is not an overlay. Some tests run programs
      # as an ordinary user, so the cache is mounted outside root's home directory.
      - name: Run .ci/run
        run: |
          mkdir -p ~/.cache/heliofs
          docker run --rm --init --privileged \
            --volume /dev:/dev \
            --volume /tmp \
            --volume "$PWD:/src" \
            --volume "$HOME/.cache/heliofs:/cache" \
            --volume "$(dirname "$(dirname "$(command -v node)")"):/opt/node:ro" \
            --env HELIOFS_CACHE=/cache \
            --workdir /src \
            rust:1.100-bookworm \
            bash -ec '
              export PATH=/opt/node/bin:$PATH
              git config --global --add safe.directory /src
              rustup component add clippy rustfmt
              .ci/run
            '

      - name: Make the cache readable for the runner
        if: always()
        run: sudo chown -R "$(id -u):$(id -g)" ~/.cache/heliofs
