# Runs goals of make in a new Debian 12 root: by default, the README's two commands and the lints.
name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      goals:
        type: string
        required: true

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Prepare the runner
        run: |
          rustup toolchain install
          sudo apt-get update
          sudo apt-get install --yes debian-archive-keyring
          # The two builds need the space.
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          # Docker's policy would drop the labs' traffic.
          sudo iptables --policy FORWARD ACCEPT
          sudo ip6tables --policy FORWARD ACCEPT
          sudo modprobe overlay
          # Kubernetes for `make twin`, and SeaweedFS, come from conda-forge. The new root gets a copy of this client.
          conda create --yes --quiet --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba=2.9.0
          sudo install "$RUNNER_TEMP/mamba/bin/micromamba" /usr/local/bin/
      - run: make fresh GOALS="$GOALS"
        env:
          GOALS: ${{ inputs.goals || 'up test lint' }}
