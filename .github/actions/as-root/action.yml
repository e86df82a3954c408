name: Run as root
description: Installs Rust and Node.js, and runs a script as root, which the tests need for network namespaces and systemd.

inputs:
  run:
    description: The path of the script.
    required: true
  arguments:
    description: Its arguments, separated by spaces.
    default: ""

runs:
  using: composite
  steps:
    - uses: dtolnay/rust-toolchain@1.100.1
      with:
        components: rustfmt, clippy
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: taiki-e/install-action@v2
      with:
        tool: nextest,mdbook@0.5.2
    - uses: Swatinem/rust-cache@v2
    # Ubuntu restricts the user namespaces that developer sessions use.
    - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" "$SCRIPT" $ARGUMENTS
      shell: bash
      env:
        SCRIPT: ${{ inputs.run }}
        ARGUMENTS: ${{ inputs.arguments }}
    # The cache is saved by the runner's user.
    - run: sudo chown -R "$USER" . "$HOME/.cargo"
      shell: bash
