//! Verifies the signatures of JSON Web Tokens (RFC 7515) with public keys. The caller checks their claims.
//!
//! No error contains a part of a token.

use std::sync::Arc;

use aws_lc_rs::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Map, Value};

/// The most keys of a set.
const KEYS_MAX: usize = 256;

/// The algorithms of RFC 7518 with public keys, and Ed25519 by its names in RFC 8037 and RFC 9864.
#[rustfmt::skip]
static ALGORITHMS: [(&str, Algorithm); 11] = [
    ("RS256", Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256)),
    ("RS384", Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384)),
    ("RS512", Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512)),
    ("PS256", Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA256)),
    ("PS384", Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA384)),
    ("PS512", Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA512)),
    ("ES256", Algorithm::Curve("P-256", &signature::ECDSA_P256_SHA256_FIXED)),
    ("ES384", Algorithm::Curve("P-384", &signature::ECDSA_P384_SHA384_FIXED)),
    ("ES512", Algorithm::Curve("P-521", &signature::ECDSA_P521_SHA512_FIXED)),
    ("EdDSA", Algorithm::Curve("Ed25519", &signature::ED25519)),
    ("Ed25519", Algorithm::Curve("Ed25519", &signature::ED25519)),
];

/// The claims of a token, by name.
pub type Claims = Map<String, Value>;

/// The public keys of an issuer (RFC 7517). Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySet(Arc<[Key]>);

#[derive(Debug, PartialEq, Eq)]
struct Key {
    id: Option<String>,
    /// The only algorithm for this key, if the issuer names one.
    algorithm: Option<String>,
    public: PublicKey,
}

#[derive(Debug, PartialEq, Eq)]
enum PublicKey {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    Curve { name: String, point: Vec<u8> },
}

enum Algorithm {
    Rsa(&'static RsaParameters),
    /// With the name of the curve.
    Curve(&'static str, &'static dyn VerificationAlgorithm),
}

/// A token whose signature is not yet verified.
pub struct Token<'a> {
    algorithm: &'static (&'static str, Algorithm),
    key_id: Option<String>,
    signed: &'a str,
    signature: Vec<u8>,
    /// Anyone can write these, unless [`KeySet::verifies`] the token.
    pub claims: Claims,
}

impl<'a> Token<'a> {
    /// # Errors
    /// The text continues "the token".
    pub fn parse(text: &'a str) -> Result<Self, &'static str> {
        const MALFORMED: &str = "is not a signed JSON Web Token";
        let object = |part: &str| serde_json::from_slice::<Claims>(&decode(part)?).ok();
        let (signed, signature) = text.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = signed.split_once('.').ok_or(MALFORMED)?;
        let header = object(header).ok_or(MALFORMED)?;
        if header.contains_key("crit") {
            return Err("requires an extension (crit) that the signer does not support");
        }
        Ok(Self {
            algorithm: (ALGORITHMS.iter())
                .find(|(name, _)| text_of(&header, "alg") == Some(*name))
                .ok_or(
                    "has an unsupported algorithm (alg): let its issuer sign with RS256 or ES256",
                )?,
            key_id: text_of(&header, "kid").map(str::to_owned),
            signed,
            signature: decode(signature).ok_or(MALFORMED)?,
            claims: object(claims).ok_or(MALFORMED)?,
        })
    }
}

impl KeySet {
    /// Parses a set, and skips keys of other kinds.
    ///
    /// # Errors
    /// The text continues the name of the set's file or URL.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        let set: Value = serde_json::from_slice(json).map_err(|_| "is not JSON")?;
        let listed = set["keys"].as_array().ok_or("has no list \"keys\"")?;
        if listed.len() > KEYS_MAX {
            return Err(format!("has more than {KEYS_MAX} keys"));
        }
        let objects = listed.iter().filter_map(Value::as_object);
        let keys = Vec::from_iter(objects.filter_map(Key::parse));
        if keys.is_empty() {
            return Err("has no key for a supported algorithm, such as RS256 or ES256".into());
        }
        Ok(Self(keys.into()))
    }

    /// Whether one of these keys has signed the token.
    pub fn verifies(&self, token: &Token<'_>) -> bool {
        self.0.iter().any(|key| key.verifies(token))
    }
}

impl Key {
    fn parse(key: &Claims) -> Option<Self> {
        let text = |name| text_of(key, name).map(str::to_owned);
        let bytes = |name| decode(text_of(key, name)?);
        // Some issuers write a sign byte, which the library rejects.
        let number = |name| Some(bytes(name)?.into_iter().skip_while(|it| *it == 0).collect());
        if text_of(key, "use").is_some_and(|purpose| purpose != "sig")
            || text_of(key, "alg").is_some_and(|name| !is_supported(name))
        {
            return None;
        }
        let public = match (text_of(key, "kty")?, text_of(key, "crv")) {
            ("RSA", _) => PublicKey::Rsa {
                n: number("n")?,
                e: number("e")?,
            },
            ("EC", Some(name @ ("P-256" | "P-384" | "P-521"))) => PublicKey::Curve {
                name: name.to_owned(),
                // The uncompressed form.
                point: [vec![4], bytes("x")?, bytes("y")?].concat(),
            },
            ("OKP", Some(name @ "Ed25519")) => PublicKey::Curve {
                name: name.to_owned(),
                point: bytes("x")?,
            },
            _ => return None,
        };
        Some(Self {
            id: text("kid"),
            algorithm: text("alg"),
            public,
        })
    }

    fn verifies(&self, token: &Token<'_>) -> bool {
        let (name, algorithm) = token.algorithm;
        if (self.id.is_some() && token.key_id.is_some() && self.id != token.key_id)
            || self.algorithm.as_ref().is_some_and(|only| only != name)
        {
            return false;
        }
        let (message, signature) = (token.signed.as_bytes(), &token.signature);
        match (&self.public, algorithm) {
            (PublicKey::Rsa { n, e }, Algorithm::Rsa(parameters)) => {
                let key = RsaPublicKeyComponents { n, e };
                key.verify(parameters, message, signature).is_ok()
            }
            (PublicKey::Curve { name, point }, Algorithm::Curve(curve, algorithm)) => {
                let key = UnparsedPublicKey::new(*algorithm, point);
                name == curve && key.verify(message, signature).is_ok()
            }
            (PublicKey::Rsa { .. }, Algorithm::Curve(..))
            | (PublicKey::Curve { .. }, Algorithm::Rsa(_)) => false,
        }
    }
}

/// Whether tokens with this `alg` can be verified.
pub fn is_supported(algorithm: &str) -> bool {
    ALGORITHMS.iter().any(|(name, _)| *name == algorithm)
}

/// Returns a member that is a string.
pub fn text_of<'a>(object: &'a Claims, name: &str) -> Option<&'a str> {
    object.get(name)?.as_str()
}

fn decode(text: &str) -> Option<Vec<u8>> {
    let unpadded = text.trim_end_matches('=');
    BASE64URL_NOPAD.decode(unpadded.as_bytes()).ok()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    json_web_token,
    [
        "eyJhbGciOiJSUzI1NiIsImtpZCI6ImEifQ.eyJzdWIiOiJ4In0.AAAA\n{\"keys\":[{\"kty\":\"RSA\",\"kid\":\"a\",\"n\":\"AKs\",\"e\":\"AQAB\"}]}",
        "eyJhbGciOiJFUzI1NiJ9.e30.AAAA\n{\"keys\":[{\"kty\":\"EC\",\"crv\":\"P-256\",\"x\":\"AQ\",\"y\":\"Ag\"}]}"
    ],
    |text: &str| {
        let (token, keys) = text.split_once('\n').unwrap_or((text, ""));
        if let (Ok(token), Ok(keys)) = (Token::parse(token), KeySet::parse(keys.as_bytes())) {
            assert!((1..=KEYS_MAX).contains(&keys.0.len()));
            assert!(!keys.verifies(&token) || token.signature.len() >= 64);
        }
    }
);

#[cfg(test)]
mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::rsa;
    use aws_lc_rs::signature::{EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    fn encode(bytes: &[u8]) -> String {
        BASE64URL_NOPAD.encode(bytes)
    }

    /// Checks that `sign` yields a valid token with the name `algorithm`, and with no other.
    fn check(algorithm: &str, mut key: Value, sign: &dyn Fn(&[u8]) -> Vec<u8>) {
        let verifies = |name: &str, key: &Value, claims: &str| {
            let header = encode(json!({ "alg": name }).to_string().as_bytes());
            let signature = encode(&sign(format!("{header}.e30").as_bytes()));
            let token = format!("{header}.{}.{signature}", encode(claims.as_bytes()));
            let keys = KeySet::parse(json!({ "keys": [key] }).to_string().as_bytes());
            keys.unwrap().verifies(&Token::parse(&token).unwrap())
        };
        assert!(verifies(algorithm, &key, "{}"), "{algorithm}");
        assert!(!verifies(algorithm, &key, "{ }"), "{algorithm}");
        for (name, _) in ALGORITHMS.iter().filter(|it| it.0[..2] != *"Ed") {
            assert_eq!(verifies(name, &key, "{}"), *name == algorithm, "{name}");
        }
        for (name, _) in &ALGORITHMS {
            key["alg"] = json!(name);
            assert_eq!(verifies(algorithm, &key, "{}"), *name == algorithm);
        }
    }

    #[test]
    fn each_algorithm_accepts_only_its_own_signatures() {
        let random = SystemRandom::new();
        let pair = rsa::KeyPair::generate(rsa::KeySize::Rsa2048).unwrap();
        let modulus = encode(&pair.public_key().as_ref()[9..265]);
        for (name, padding) in [
            ("RS256", &signature::RSA_PKCS1_SHA256),
            ("RS384", &signature::RSA_PKCS1_SHA384),
            ("RS512", &signature::RSA_PKCS1_SHA512),
            ("PS256", &signature::RSA_PSS_SHA256),
            ("PS384", &signature::RSA_PSS_SHA384),
            ("PS512", &signature::RSA_PSS_SHA512),
        ] {
            let key = json!({ "kty": "RSA", "n": modulus, "e": "AQAB" });
            check(name, key, &|message| {
                let mut bytes = vec![0; 256];
                pair.sign(padding, &random, message, &mut bytes).unwrap();
                bytes
            });
        }
        for (name, curve, signing) in [
            (
                "ES256",
                "P-256",
                &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
            ),
            (
                "ES384",
                "P-384",
                &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
            ),
            (
                "ES512",
                "P-521",
                &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
            ),
        ] {
            let pair = EcdsaKeyPair::generate(signing).unwrap();
            let point = &pair.public_key().as_ref()[1..];
            let (x, y) = point.split_at(point.len() / 2);
            let key = json!({ "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y) });
            check(name, key, &|message| {
                pair.sign(&random, message).unwrap().as_ref().to_vec()
            });
        }
        let pair = Ed25519KeyPair::generate().unwrap();
        for name in ["EdDSA", "Ed25519"] {
            let x = encode(pair.public_key().as_ref());
            let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": x });
            check(name, key, &|message| pair.sign(message).as_ref().to_vec());
        }
    }
}
