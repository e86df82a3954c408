//! The crypto provider of the mesh.
//!
//! It is aws-lc-rs. With the feature `ring`, some processors get ring's AES-GCM.
//!
//! Most of the cost of a tunnel's encryption is AES-GCM on packets of 1,400 bytes, and the fastest implementation depends
//! on the processor. With AVX-512, aws-lc-rs takes two thirds of the time of ring. With VAES but without AVX-512 (AMD Zen 3,
//! Intel's desktop processors), ring takes half the time of aws-lc-rs, which has no optimized code for these.

use std::sync::Arc;

use rustls::CipherSuite;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// The implementation of AES-GCM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
enum Aes {
    /// The processor has no AES instructions (Raspberry Pi 4, for example), so ChaCha20 is faster.
    Slow,
    AwsLc,
    Ring,
}

/// The crypto provider of the mesh. It prefers post-quantum key exchange, and the fastest cipher on this processor.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(provider_with(detect_aes()))
}

fn provider_with(aes: Aes) -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    #[cfg(feature = "ring")]
    if aes == Aes::Ring {
        use rustls::crypto::ring;

        let faster = [
            ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
            ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ];
        for suite in &mut provider.cipher_suites {
            if let Some(same) = faster.iter().find(|it| it.suite() == suite.suite()) {
                *suite = *same;
            }
        }
    }
    // The client's order decides. AES-128 has ten rounds, AES-256 fourteen.
    let first = match aes {
        Aes::Slow => CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
        Aes::AwsLc | Aes::Ring => CipherSuite::TLS13_AES_128_GCM_SHA256,
    };
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != first);
    provider
}

#[cfg(target_arch = "x86_64")]
fn detect_aes() -> Aes {
    if !is_x86_feature_detected!("aes") {
        Aes::Slow
    } else if is_x86_feature_detected!("vaes") && !is_x86_feature_detected!("avx512bw") {
        Aes::Ring
    } else {
        Aes::AwsLc
    }
}

#[cfg(target_arch = "aarch64")]
fn detect_aes() -> Aes {
    if std::arch::is_aarch64_feature_detected!("aes") {
        Aes::AwsLc
    } else {
        Aes::Slow
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn detect_aes() -> Aes {
    Aes::Slow
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fastest_cipher_comes_first() {
        for (aes, first) in [
            (Aes::Slow, CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
            (Aes::AwsLc, CipherSuite::TLS13_AES_128_GCM_SHA256),
            (Aes::Ring, CipherSuite::TLS13_AES_128_GCM_SHA256),
        ] {
            let ours = provider_with(aes).cipher_suites;
            assert_eq!(ours[0].suite(), first, "{aes:?}");
            // All cipher suites are still available, and those of TLS 1.3 support QUIC.
            let mut names: Vec<_> = ours.iter().map(|suite| suite.suite()).collect();
            let mut all: Vec<_> = aws_lc_rs::DEFAULT_CIPHER_SUITES
                .iter()
                .map(|suite| suite.suite())
                .collect();
            names.sort_by_key(|name| u16::from(*name));
            all.sort_by_key(|name| u16::from(*name));
            assert_eq!(names, all, "{aes:?}");
            for suite in ours.iter().filter_map(|suite| suite.tls13()) {
                assert!(suite.quic.is_some(), "{aes:?}: {suite:?}");
            }
        }
    }
}
