//! Connects OpenMLS to the cryptographic libraries that `drover-client` uses anyway, for cipher suite 1.
//!
//! In your own program, the crate `openmls_rust_crypto` can replace this file. It depends on crates under the MPL,
//! which this repository's deny.toml does not allow.

use aws_lc_rs::{aead, digest, hkdf, hmac, rand};
use drover_client::Identity;
use drover_client::wire::id::{PublicKey, Signature};
use drover_client::wire::weald::access::verify;
use hpke::kem::X25519HkdfSha256;
use hpke::{Kem, Serializable};
use openmls::prelude::tls_codec::SecretVLBytes;
use openmls_memory_storage::MemoryStorage;
use openmls_traits::OpenMlsProvider;
use openmls_traits::crypto::OpenMlsCrypto;
use openmls_traits::random::OpenMlsRand;
use openmls_traits::signatures::{Signer, SignerError};
use openmls_traits::types::{
    AeadType, Ciphersuite, CryptoError, ExporterSecret, HashType, HpkeCiphertext, HpkeConfig, HpkeKeyPair,
    KemOutput, SignatureScheme,
};
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_128 as HPKE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePublicKey};

/// The only suite that the provider supports, which is why its methods can ignore the algorithms that they are given.
pub(crate) const SUITE: Ciphersuite = Ciphersuite::MLS_128_DHKEMX25519_AES128GCM_SHA256_Ed25519;

type Result<T> = std::result::Result<T, CryptoError>;

/// Signs MLS messages with the key by which the relay knows the device.
pub(crate) struct DeviceSigner<'a>(pub(crate) &'a Identity);

impl Signer for DeviceSigner<'_> {
    fn sign(&self, payload: &[u8]) -> std::result::Result<Vec<u8>, SignerError> {
        Ok(self.0.sign(payload).0.to_vec())
    }

    fn signature_scheme(&self) -> SignatureScheme {
        SignatureScheme::ED25519
    }
}

#[derive(Default)]
pub(crate) struct Provider {
    storage: MemoryStorage,
}

impl OpenMlsProvider for Provider {
    type CryptoProvider = Self;
    type RandProvider = Self;
    type StorageProvider = MemoryStorage;

    fn storage(&self) -> &MemoryStorage {
        &self.storage
    }

    fn crypto(&self) -> &Self {
        self
    }

    fn rand(&self) -> &Self {
        self
    }
}

impl OpenMlsRand for Provider {
    type Error = CryptoError;

    fn random_array<const N: usize>(&self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        rand::fill(&mut bytes).map_err(failed)?;
        Ok(bytes)
    }

    fn random_vec(&self, len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        rand::fill(&mut bytes).map_err(failed)?;
        Ok(bytes)
    }
}

impl OpenMlsCrypto for Provider {
    fn supports(&self, suite: Ciphersuite) -> Result<()> {
        if suite != SUITE {
            return Err(CryptoError::UnsupportedCiphersuite);
        }
        Ok(())
    }

    fn supported_ciphersuites(&self) -> Vec<Ciphersuite> {
        vec![SUITE]
    }

    fn hash(&self, _: HashType, data: &[u8]) -> Result<Vec<u8>> {
        Ok(digest::digest(&digest::SHA256, data).as_ref().to_vec())
    }

    fn hmac(&self, _: HashType, key: &[u8], message: &[u8]) -> Result<SecretVLBytes> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        Ok(hmac::sign(&key, message).as_ref().to_vec().into())
    }

    // RFC 5869 defines HKDF-Extract as this HMAC. The HKDF of aws-lc-rs cannot be used here, because it does not reveal
    // the extracted key.
    fn hkdf_extract(&self, hash: HashType, salt: &[u8], ikm: &[u8]) -> Result<SecretVLBytes> {
        self.hmac(hash, salt, ikm)
    }

    fn hkdf_expand(&self, _: HashType, prk: &[u8], info: &[u8], len: usize) -> Result<SecretVLBytes> {
        let prk = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, prk);
        let mut output = vec![0; len];
        prk.expand(&[info], OutputLength(len))
            .and_then(|material| material.fill(&mut output))
            .map_err(failed)?;
        Ok(output.into())
    }

    fn aead_encrypt(
        &self,
        _: AeadType,
        key: &[u8],
        data: &[u8],
        nonce: &[u8],
        aad: &[u8],
    ) -> Result<Vec<u8>> {
        let nonce = aead::Nonce::try_assume_unique_for_key(nonce).map_err(failed)?;
        let mut buffer = data.to_vec();
        aes_gcm(key)?
            .seal_in_place_append_tag(nonce, aead::Aad::from(aad), &mut buffer)
            .map_err(failed)?;
        Ok(buffer)
    }

    fn aead_decrypt(
        &self,
        _: AeadType,
        key: &[u8],
        data: &[u8],
        nonce: &[u8],
        aad: &[u8],
    ) -> Result<Vec<u8>> {
        let nonce = aead::Nonce::try_assume_unique_for_key(nonce).map_err(failed)?;
        let mut buffer = data.to_vec();
        let opened = aes_gcm(key)?
            .open_in_place(nonce, aead::Aad::from(aad), &mut buffer)
            .map_err(|_| CryptoError::AeadDecryptionError)?;
        Ok(opened.to_vec())
    }

    fn verify_signature(&self, _: SignatureScheme, data: &[u8], key: &[u8], signature: &[u8]) -> Result<()> {
        match (PublicKey::from_slice(key), Signature::from_slice(signature)) {
            (Some(key), Some(signature)) if verify(&key, data, &signature) => Ok(()),
            _ => Err(CryptoError::InvalidSignature),
        }
    }

    fn derive_hpke_keypair(&self, _: HpkeConfig, ikm: &[u8]) -> Result<HpkeKeyPair> {
        let (private, public) = X25519HkdfSha256::derive_keypair(ikm);
        Ok(HpkeKeyPair {
            private: private.to_bytes().to_vec().into(),
            public: public.to_bytes().to_vec(),
        })
    }

    fn hpke_seal(
        &self,
        _: HpkeConfig,
        key: &[u8],
        info: &[u8],
        aad: &[u8],
        data: &[u8],
    ) -> Result<HpkeCiphertext> {
        let (encapsulated, ciphertext) = HPKE
            .seal(info, aad, data, &HpkePublicKey(key.to_vec()))
            .map_err(|_| CryptoError::HpkeEncryptionError)?;
        Ok(HpkeCiphertext {
            kem_output: encapsulated.0.into(),
            ciphertext: ciphertext.into(),
        })
    }

    fn hpke_open(
        &self,
        _: HpkeConfig,
        sealed: &HpkeCiphertext,
        key: &[u8],
        info: &[u8],
        aad: &[u8],
    ) -> Result<Vec<u8>> {
        let encapsulated = EncapsulatedSecret(sealed.kem_output.as_slice().to_vec());
        HPKE.open(
            &encapsulated,
            info,
            aad,
            sealed.ciphertext.as_slice(),
            &key.to_vec().into(),
        )
        .map_err(|_| CryptoError::HpkeDecryptionError)
    }

    // `DeviceSigner` does all signing, so OpenMLS never calls the next two methods.
    fn signature_key_gen(&self, _: SignatureScheme) -> Result<(Vec<u8>, Vec<u8>)> {
        Err(CryptoError::UnsupportedSignatureScheme)
    }

    fn sign(&self, _: SignatureScheme, _: &[u8], _: &[u8]) -> Result<Vec<u8>> {
        Err(CryptoError::UnsupportedSignatureScheme)
    }

    // Only external commits need the last two methods, and rooms do not allow those.
    fn hpke_setup_sender_and_export(
        &self,
        _: HpkeConfig,
        _: &[u8],
        _: &[u8],
        _: &[u8],
        _: usize,
    ) -> Result<(KemOutput, ExporterSecret)> {
        Err(CryptoError::ExporterError)
    }

    fn hpke_setup_receiver_and_export(
        &self,
        _: HpkeConfig,
        _: &[u8],
        _: &[u8],
        _: &[u8],
        _: &[u8],
        _: usize,
    ) -> Result<ExporterSecret> {
        Err(CryptoError::ExporterError)
    }
}

struct OutputLength(usize);

impl hkdf::KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

fn aes_gcm(key: &[u8]) -> Result<aead::LessSafeKey> {
    let key = aead::UnboundKey::new(&aead::AES_128_GCM, key).map_err(failed)?;
    Ok(aead::LessSafeKey::new(key))
}

fn failed(_: aws_lc_rs::error::Unspecified) -> CryptoError {
    CryptoError::CryptoLibraryError
}
