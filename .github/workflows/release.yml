# Builds the files of a release for a version tag, and stores them as artifacts of the run.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    # Naming the shell enables pipefail.
    shell: bash

jobs:
  chart:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      # The other jobs wait for this check.
      - name: Check that the sources have the tag's version
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          grep -Fx "version: $version" packaging/helm/heliofs/Chart.yaml
          grep -Fx "appVersion: $version" packaging/helm/heliofs/Chart.yaml

      - run: helm package packaging/helm/heliofs --destination dist

      - uses: actions/upload-artifact@v4
        with:
          name: chart
          path: dist
          if-no-files-found: error

  packages:
    needs: chart
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          # The version of the packages comes from `git describe`.
          fetch-depth: 0
          persist-credentials: false

      # The runner's own libraries are too new for RHEL 9.
      - name: Build the packages and the wheel on Debian 12
        run: |
          docker run --rm --init --volume "$PWD:/src" --workdir /src rust:1.100-bookworm bash -ec '
            git config --global --add safe.directory /src
            make package wheel
          '

      - name: Install the packages and start the program
        run: |
          docker run --rm --volume "$PWD/dist:/dist:ro" almalinux:9 \
            sh -ec 'dnf install -y /dist/*.rpm; heliofs version'
          docker run --rm --volume "$PWD/dist:/dist:ro" debian:bookworm-slim \
            sh -ec 'apt-get update; apt-get install -y /dist/*.deb; heliofs version'

      - name: Install the wheel and import it
        run: |
          docker run --rm --volume "$PWD/dist:/dist:ro" python:3.11-slim-bookworm \
            sh -ec 'pip install /dist/*.whl; python -c "import heliofs"'

      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: dist
          if-no-files-found: error

  image:
    needs: chart
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Build the image and start the program
        run: |
          version=${GITHUB_REF_NAME#v}
          docker build --file packaging/Dockerfile --build-arg "HELIOFS_COMMIT=${GITHUB_SHA:0:12}" --tag "heliofs:$version" .
          docker run --rm "heliofs:$version" version
          mkdir dist
          docker save "heliofs:$version" | gzip >"dist/heliofs-image-$version-$(uname -m).tar.gz"

      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ runner.arch }}
          path: dist
          if-no-files-found: error
