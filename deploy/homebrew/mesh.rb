# `deploy/release --macos` fills in the address, the version and the checksums.
class Mesh < Formula
  desc "Reverse tunnels over QUIC, to reach services behind NAT and firewalls"
  homepage "@URL@"
  if Hardware::CPU.arm?
    url "@URL@/releases/download/v@VERSION@/mesh-@VERSION@-macos-aarch64.tar.gz"
    sha256 "@SHA256_AARCH64@"
  else
    url "@URL@/releases/download/v@VERSION@/mesh-@VERSION@-macos-x86_64.tar.gz"
    sha256 "@SHA256_X86_64@"
  end
  version "@VERSION@"
  license "Apache-2.0"

  depends_on :macos

  def install
    bin.install "mesh"
    generate_completions_from_executable(bin/"mesh", "completions")
    man1.mkpath
    system bin/"mesh", "manual", man1
    doc.install "docs", "README.md", "CHANGELOG.md", "SECURITY.md", "THIRD-PARTY-LICENSES"
  end

  def caveats
    <<~TEXT
      To start an agent at boot, run `sudo mesh setup agent`. The one of `brew services`, which
      #{etc}/mesh/agent.toml configures, cannot reach the local network since macOS 15.
      See #{opt_prefix}/share/doc/mesh/docs/start/install.md.
    TEXT
  end

  service do
    run [opt_bin/"mesh", "--config", etc/"mesh/agent.toml", "--set", "log.file=#{var}/log/mesh.log"]
    # After `mesh drain`, the agent stays stopped.
    keep_alive successful_exit: false
    # Only errors that occur before the log is open.
    error_log_path var/"log/mesh-start.log"
  end

  test do
    assert_match version.to_s, shell_output("#{bin}/mesh --version")
    system bin/"mesh", "demo", "--check"
  end
end
