//! The key files of APNs and FCM, as people download, save and confuse them.

use crate::skald::{apple, google};
use drover_test_support::relay::program;
use serde_json::json;

const TEAM: (&str, &str) = ("DROVER_SKALD_PUSH_APNS_TEAM_ID", "DEF123GHIJ");
const P8: &str = "AuthKey_ABC123DEFG.p8";

/// What `--check-config` says against this key file, if it refuses it.
fn refusal(mode: &str, name: &str, content: impl AsRef<[u8]>, settings: &[(&str, &str)]) -> Option<String> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join(name), content).unwrap();
    let done = std::process::Command::new(program())
        .arg("--check-config")
        .current_dir(&folder)
        .env_clear()
        .envs([
            ("DROVER_SKALD", "on"),
            ("DROVER_SKALD_PUSH_MODE", mode),
            ("APNS_BUNDLE_ID", "net.example.app"),
        ])
        .env(
            format!("DROVER_SKALD_PUSH_{}_KEY_FILE", mode.to_uppercase()),
            name,
        )
        .envs(settings.iter().copied())
        .output()
        .unwrap();
    let said = String::from_utf8(done.stderr).unwrap();
    assert!(
        matches!(done.status.code(), Some(0 | 78)) && !said.contains("MIG"),
        "{said}"
    );
    (!done.status.success()).then_some(said)
}

#[test]
fn apples_key_is_taken_as_downloaded_or_saved() {
    let p8 = apple::p8(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    for content in [
        p8.clone(),
        format!("\u{feff}{}\r\n", p8.replace('\n', "\r\n")),
        p8.replace('\n', "\\n"),
    ] {
        assert_eq!(refusal("apns", P8, content, &[TEAM]), None);
    }
    assert_eq!(refusal("apns", "AuthKey_ABC123DEFG (1).p8", &p8, &[TEAM]), None);
    let key_id = ("DROVER_SKALD_PUSH_APNS_KEY_ID", "ABC123DEFG");
    assert_eq!(refusal("apns", "apns.p8", &p8, &[TEAM, key_id]), None);
    let json = json!({"team_id": "T", "key_id": "K", "private_key": p8});
    assert_eq!(refusal("apns", "apns.json", json.to_string(), &[]), None);

    for (name, settings, cause) in [
        (P8, &[][..], "TEAM_ID is required"),
        ("apns.p8", &[TEAM], "KEY_ID is required"),
        (P8, &[(TEAM.0, "Example Ltd")], "TEAM_ID must be 10"),
        (P8, &[TEAM, ("APNS_BUNDLE_ID", "My App")], "BUNDLE_ID must be"),
    ] {
        let said = refusal("apns", name, &p8, settings).unwrap();
        assert!(said.contains(cause), "{said}");
    }
}

#[test]
fn each_fault_of_a_key_file_is_named() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let (p8, account) = (apple::p8(&key), google::account("http://127.0.0.1:1/token"));
    let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
    let with = |name: &str, value: serde_json::Value| {
        let mut account = account.clone();
        account[name] = value;
        account.to_string()
    };
    let check = |mode: &str, content: &[u8], cause: &str| {
        let said = refusal(mode, P8, content, &[TEAM]).unwrap();
        assert!(
            said.contains("_KEY_FILE must name") && said.contains(cause),
            "{cause}: {said}"
        );
    };
    check("apns", certificate.der(), "binary file");
    for (mode, content, cause) in [
        ("apns", String::new(), "is empty"),
        ("apns", certificate.pem(), "a certificate"),
        ("apns", p8[..100].to_owned(), "incomplete"),
        ("apns", p8.replace("PRIVATE", "ENCRYPTED PRIVATE"), "encrypted"),
        ("apns", p8.replace("PRIVATE", "EC PRIVATE"), "not in PKCS#8"),
        ("apns", google::RSA_KEY.serialize_pem(), "not a valid P-256 key"),
        ("apns", account.to_string(), "Google service account"),
        ("apns", json!({"private_key": p8}).to_string(), "no key_id"),
        (
            "apns",
            format!("{{\"private_key\": \"{p8}\"}}"),
            "JSON is invalid",
        ),
        ("fcm", p8.clone(), "not a JSON object"),
        (
            "fcm",
            json!({"project_info": {}}).to_string(),
            "google-services.json",
        ),
        ("fcm", json!({"installed": {}}).to_string(), "OAuth client"),
        ("fcm", with("client_email", json!(null)), "no client_email"),
        ("fcm", with("project_id", json!("My App")), "project_id is not"),
        ("fcm", with("token_uri", json!("token")), "token_uri must be"),
        ("fcm", with("private_key", json!(p8)), "not a valid RSA key"),
    ] {
        check(mode, content.as_bytes(), cause);
    }
}
