//! Verifies a password against a hash from an htpasswd file, which may take a quarter of a second.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use caravel_ingress_rules::htpasswd::Hash;
use md5::{Digest as _, Md5};
use sha_crypt::{Params, sha256_crypt, sha512_crypt};
use sha1::Sha1;
use subtle::ConstantTimeEq as _;

const SHA1_BYTES: usize = 20;

pub(super) fn verify(hash: &str, password: &[u8]) -> bool {
    let is_same = |one: &[u8], other: &[u8]| bool::from(one.ct_eq(other));
    match Hash::parse(hash) {
        Err(_) => false,
        Ok(Hash::Plain(expected)) => is_same(expected.as_bytes(), password),
        // The hash is rebuilt because the `bcrypt` crate needs a cost of two digits. The crate
        // treats all bcrypt versions alike, so `2b` can stand for any of them.
        Ok(Hash::Bcrypt { cost, digest }) => {
            bcrypt::verify(password, &format!("$2b${cost:02}${digest}")).unwrap_or(false)
        }
        Ok(Hash::Sha1(encoded)) => {
            let decoded = STANDARD.decode(encoded).unwrap_or_default();
            decoded
                .split_at_checked(SHA1_BYTES)
                .is_some_and(|(digest, salt)| {
                    is_same(
                        digest,
                        &Sha1::new_with_prefix(password)
                            .chain_update(salt)
                            .finalize(),
                    )
                })
        }
        Ok(Hash::Md5Crypt {
            prefix,
            salt,
            digest,
        }) => is_same(
            digest.as_bytes(),
            &md5_crypt(password, prefix, salt.as_bytes()),
        ),
        Ok(Hash::ShaCrypt {
            is_512,
            rounds,
            salt,
            digest,
        }) => Params::new(rounds).is_ok_and(|params| {
            let found = sha_crypt(password, is_512, salt.as_bytes(), params);
            is_same(digest.as_bytes(), &found)
        }),
    }
}

/// Computes and encodes a SHA-crypt digest. The `sha_crypt` crate encodes digests only while it
/// verifies a whole hash string, and its parser refuses some salts that OpenSSL accepts.
fn sha_crypt(password: &[u8], is_512: bool, salt: &[u8], params: Params) -> Vec<u8> {
    let (digest, rotation, last): (&[u8], usize, &[usize]) = if is_512 {
        (&sha512_crypt(password, salt, params), 1, &[63])
    } else {
        (&sha256_crypt(password, salt, params), 2, &[31, 30])
    };
    // SHA-crypt shuffles the bytes before encoding. Each group takes one byte from each third of
    // the digest, in an order that rotates from group to group. `last` is the remaining bytes.
    let third = digest.len() / 3;
    let group =
        |index: usize| [0, 1, 2].map(|position| index + (position + index * rotation) % 3 * third);
    let groups = Vec::from_iter((0..third).map(group));
    let groups = groups.iter().map(|group| &group[..]);
    encode(digest, groups.chain([last]))
}

/// Computes and encodes an MD5-crypt digest. Apache's `apr1`, the default of `htpasswd`, is the
/// same algorithm with another `prefix`.
fn md5_crypt(password: &[u8], prefix: &str, salt: &[u8]) -> Vec<u8> {
    let alternate = Md5::digest([password, salt, password].concat());
    let mut first = [password, prefix.as_bytes(), salt].concat();
    first.extend(alternate.iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        first.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut digest = Md5::digest(first);
    for round in 0..1000 {
        let (start, end) = if round % 2 == 1 {
            (password, &digest[..])
        } else {
            (&digest[..], password)
        };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        digest = Md5::digest([start, salt, middle, end].concat());
    }
    let groups: [&[usize]; 6] = [
        &[0, 6, 12],
        &[1, 7, 13],
        &[2, 8, 14],
        &[3, 9, 15],
        &[4, 10, 5],
        &[11],
    ];
    encode(&digest, groups)
}

/// Encodes a digest in the Base64 variant of `crypt(3)`. Each group lists up to three indexes into
/// the digest.
fn encode<'a>(digest: &[u8], groups: impl IntoIterator<Item = &'a [usize]>) -> Vec<u8> {
    const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let encode_group = |group: &[usize]| {
        let bits = group
            .iter()
            .fold(0, |bits, index| bits << 8 | usize::from(digest[*index]));
        (0..=group.len()).map(move |digit| DIGITS[bits >> (6 * digit) & 63])
    };
    groups.into_iter().flat_map(encode_group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_openssl_and_libcrypt_accept_only_their_password() {
        for hash in [
            "$apr1$saltsalt$J/KvyMJJaZgBBpUMUZyU50",
            "$1$saltsalt$deP6ACMXWkpucnvZ4hZ4c/",
            "$5$saltsalt$xy1CKeGcb2yz9u/yVt9iRAA0p.xGsGD8M782MTBCch2",
            "$6$saltsalt$uiz3mh16PvcFgZBsYSgV/4zvnTBtPB1JKa9Dqk6T5V5OdOVF6Li3bqBTt2NQTihpkXTF.aaufLjbBfTXBDSyg0",
            "$2y$04$abcdefghijklmnopqrstuuT/Lsl8DvihtdfaIMqrSwi9RwSh.1QWK",
            "$2a$4$abcdefghijklmnopqrstuuT/Lsl8DvihtdfaIMqrSwi9RwSh.1QWK",
            "$5$a_b=c$GMV9fc1YrVaaKdNlYG0JaVr2qUWQKZVMzTz7Lfe9E32",
            "$6$rounds=1000$salt$bkxrc.93.sHeb7o.uK7Vv/ybo7CaY.R5L9oSLtDQyknihpuUMq76uTEf9ljV1OPsOIWWtkS3LuotJy8qBp7El0",
            "{SHA}6P6QoqDBTSm8rwkTZ+v5EfPUOPk=",
            "{SSHA}E+p78fTCXI7oYm48sWybToJ2NTtzYWx0",
            "{PLAIN}a long password, of 30 letters",
        ] {
            assert!(verify(hash, b"a long password, of 30 letters"), "{hash}");
            assert!(!verify(hash, b"another") && !verify(hash, b""), "{hash}");
        }
    }
}
