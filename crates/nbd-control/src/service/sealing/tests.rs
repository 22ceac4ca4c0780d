use std::fs;
use std::os::unix::fs::MetadataExt as _;

use serde_json::json;

use super::*;

const PURPOSE: &str = "receiver ops";
const URL: &str = "https://hooks.example/secret";

fn sealer(letter: &str) -> Sealer {
    Sealer(Some(Key::new(Secret(letter.repeat(32)))))
}

fn id(letter: &str) -> String {
    sealer(letter).0.unwrap().id
}

fn sealed() -> Sealed {
    sealer("a").seal(&[("own".to_owned(), id("a"))], PURPOSE, &URL).unwrap()
}

#[track_caller]
fn assert_refused<T>(result: Result<T, ErrorResponse>, cause: &str) {
    let detail = result.err().unwrap().problem().detail.clone();
    assert!(detail.contains(cause) && !detail.contains(URL), "{detail}");
}

#[test]
fn a_secret_opens_only_with_its_key_and_purpose() {
    let own = sealer("a");
    assert_eq!(own.unseal::<String>(PURPOSE, &sealed()).unwrap(), URL);
    assert_ne!(sealed(), sealed(), "a nonce was used twice");
    assert_refused(own.unseal::<String>("receiver other", &sealed()), "damaged");
    assert_refused(own.unseal::<u32>(PURPOSE, &sealed()), "damaged");
    assert_refused(sealer("b").unseal::<String>(PURPOSE, &sealed()), "another sealing key");
    let relabelled = Sealed { key_id: id("b"), ..sealed() };
    assert_refused(sealer("b").unseal::<String>(PURPOSE, &relabelled), "damaged");
    let empty = Sealed { ciphertext: String::new(), ..sealed() };
    assert_refused(own.unseal::<String>(PURPOSE, &empty), "damaged");
}

#[test]
fn a_stored_secret_stays_readable() {
    let ciphertext = "AAECAwQFBgcICQoLqBhldw8ouRkWiz9Jd8kybFw=";
    let stored = json!({"key_id": "ah58Jt/I8nbM", "ciphertext": ciphertext});
    let stored = Sealed::deserialize(stored).unwrap();
    assert_eq!(sealer("a").unseal::<u32>(PURPOSE, &stored).unwrap(), 7);
}

#[test]
fn nothing_is_sealed_without_a_common_key() {
    assert_refused(Sealer::default().seal(&[], PURPOSE, &URL), "--sealing-key");
    let running = [("second".to_owned(), id("b"))];
    assert_refused(sealer("a").seal(&running, PURPOSE, &URL), "second has another");
}

#[test]
fn health_warns_of_a_wrong_key_once_secrets_are_stored() {
    let needed = key_ids(&json!([{"ops": {"to": ["a", "b"], "secrets": sealed()}}]));
    assert_eq!(warning("c", Some(&id("a")), &needed), None);
    assert!(warning("c", Some(&id("b")), &needed).unwrap().message.contains("c has another"));
    assert!(warning("c", None, &needed).unwrap().message.contains("c has no"));
    assert_eq!(warning("c", None, &key_ids(&json!([{"receivers": {}}]))), None);
}

#[test]
fn a_key_file_is_created_once_and_survives_an_editor() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    assert!(!Sealer::read(&path).unwrap().is_configured());
    let first = Sealer::open(&path).unwrap().secret().unwrap();
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    fs::write(&path, format!("\u{feff}{}\r\n", first.0)).unwrap();
    file::create(&path).unwrap();
    assert_eq!(Sealer::open(&path).unwrap().secret(), Some(first));

    fs::write(&path, "short").unwrap();
    assert!(Sealer::open(&path).unwrap_err().to_string().contains("at least 32 characters"));
    assert!(Sealer::open(&directory.path().join("mistyped/key")).is_err());
    assert_eq!(directory.path().read_dir().unwrap().count(), 1);
}
