//! Settings that one machine resolves, and that a service on another machine uses.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::credentials::{self, KEY_ID, METADATA_VARIABLES, ROLE_VARIABLE, SECRET_KEY};
use super::settings::{ENDPOINT_VARIABLES, REGION_VARIABLES, STYLE_VARIABLE, Settings};
use super::transport::read_ca_file;
use super::variables::Variables;
use crate::store::{Location, StoreError};

/// The variables that mean the same on each machine.
const PORTABLE: [&[&str]; 4] = [
    &[KEY_ID, SECRET_KEY, ROLE_VARIABLE, STYLE_VARIABLE],
    &ENDPOINT_VARIABLES,
    &REGION_VARIABLES,
    &METADATA_VARIABLES,
];

/// How the variables begin with which a platform gives a process its role.
const ROLE_PREFIXES: [&str; 4] =
    ["AWS_CONTAINER_", "AWS_ROLE_", "AWS_WEB_IDENTITY_", "AWS_ENDPOINT_URL_STS"];

/// The server and the credentials of a bucket, without any reference to a file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortableSettings {
    /// The values under the names of their variables, such as `AWS_ENDPOINT_URL`.
    pub variables: BTreeMap<String, String>,
    /// The certificates of a private CA, as PEM.
    pub ca_certificates: Option<String>,
}

/// Resolves the variables and profiles of this process for `location`. A directory needs none.
pub fn portable_settings(location: &str) -> Result<PortableSettings, StoreError> {
    match location.parse::<Location>()? {
        Location::Directory(_) => Ok(PortableSettings::default()),
        Location::S3 { bucket, .. } => {
            PortableSettings::resolve(&bucket, Variables(&|name| std::env::var_os(name)))
        }
    }
}

impl PortableSettings {
    fn resolve(bucket: &str, process: Variables<'_>) -> Result<Self, StoreError> {
        let role = process.first(&[ROLE_VARIABLE])?.map(|role| role.text);
        // Only the service has the files of its role. The role of an instance needs none.
        let find = |name: &str| match name {
            ROLE_VARIABLE if role.is_some() => Some(OsString::from("instance")),
            _ => process.0(name),
        };
        let settings = Settings::read(bucket, Variables(&find))?;
        let keys = settings.credentials.keys();
        if keys.as_ref().is_some_and(|keys| keys.token.is_some()) {
            return Err(temporary());
        }
        let metadata = process.first(&METADATA_VARIABLES)?.filter(|_| role.is_some());
        let ca_file = settings.ca_bundle.filter(|_| settings.server.url.scheme() == "https");
        let values = [
            ("AWS_ENDPOINT_URL", settings.endpoint),
            (REGION_VARIABLES[0], Some(settings.region)),
            (STYLE_VARIABLE, settings.style),
            (KEY_ID, keys.as_ref().map(|keys| keys.key_id.clone())),
            (SECRET_KEY, keys.as_ref().map(|keys| keys.secret_key.clone())),
            (ROLE_VARIABLE, role),
            (METADATA_VARIABLES[0], metadata.map(|server| server.text)),
        ];
        let values = values.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        let ca_certificates = ca_file.as_deref().map(read_ca_file).transpose()?;
        Ok(Self { variables: values.collect(), ca_certificates })
    }

    /// `process` gives only the proxy, and the details of a role that these settings select.
    pub(in crate::store) fn read(
        &self,
        bucket: &str,
        process: Variables<'_>,
    ) -> Result<Settings, StoreError> {
        let known = PORTABLE.concat();
        match self.variables.keys().map(String::as_str).find(|name| !known.contains(name)) {
            None => {}
            Some("AWS_SESSION_TOKEN") => return Err(temporary()),
            // The unknown name may be a misplaced secret.
            Some(_) => {
                let message = format!("only these variables are allowed: {}", known.join(", "));
                return Err(StoreError::settings(message));
            }
        }
        let find = |name: &str| {
            let is_local = name.to_ascii_lowercase().ends_with("_proxy")
                || ROLE_PREFIXES.iter().chain(&METADATA_VARIABLES).any(|it| name.starts_with(*it));
            let given = self.variables.get(name).map(OsString::from);
            given.or_else(|| process.0(name).filter(|_| is_local))
        };
        if !credentials::are_in(Variables(&find))? {
            return Err(StoreError::settings(format!(
                "there are no credentials; set {KEY_ID} and {SECRET_KEY}, or {ROLE_VARIABLE} for \
                 a cloud role"
            )));
        }
        let mut settings = Settings::read(bucket, Variables(&find))?;
        settings.ca_certificates.clone_from(&self.ca_certificates);
        settings.is_for_service = true;
        Ok(settings)
    }
}

impl fmt::Debug for PortableSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PortableSettings").finish_non_exhaustive()
    }
}

fn temporary() -> StoreError {
    StoreError::settings(format!(
        "credentials with a session token expire, and the backups would then stop; use permanent \
         keys without AWS_SESSION_TOKEN, or {ROLE_VARIABLE} for a cloud role"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [(&str, &str); 2] = [(KEY_ID, "id"), (SECRET_KEY, "secret")];

    fn with<T>(set: &[(&str, &str)], work: impl FnOnce(Variables<'_>) -> T) -> T {
        work(Variables(&|name| set.iter().find(|it| it.0 == name).map(|it| it.1.into())))
    }

    #[test]
    fn a_profile_travels_as_values_and_the_service_adds_only_its_proxy() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let profile = "[default]\naws_access_key_id=a\naws_secret_access_key=b\nregion=r\n\
                       endpoint_url=http://localhost:1\ns3=\n addressing_style=virtual";
        std::fs::write(&file, profile).unwrap();
        let client = [("AWS_CONFIG_FILE", file.path().to_str().unwrap())];
        let portable = with(&client, |it| PortableSettings::resolve("b", it)).unwrap();
        let service = [
            ("http_proxy", "localhost:2"),
            ("AWS_ENDPOINT_URL_S3", "http://localhost:3"),
            (ROLE_VARIABLE, "container"),
        ];
        let settings = with(&service, |it| portable.read("b", it)).unwrap();
        assert_eq!((settings.server.base(), &*settings.region), ("http://b.localhost:1", "r"));
        assert_eq!(settings.credentials.keys().unwrap().secret_key, "b");
        assert_eq!(settings.server.proxy.unwrap().address(), "localhost:2");
    }

    #[test]
    fn a_service_takes_no_file_no_session_and_none_of_its_own_keys() {
        for (name, expected) in [
            ("AWS_CONFIG_FILE", "only these"),
            ("AWS_SESSION_TOKEN", "expire"),
            ("AWS_REGION", "no credentials"),
        ] {
            let variables = BTreeMap::from([(name.to_owned(), "x".to_owned())]);
            let portable = PortableSettings { variables, ca_certificates: None };
            let error = with(&KEYS, |it| portable.read("b", it)).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        let session = [KEYS[0], KEYS[1], ("AWS_SESSION_TOKEN", "x")];
        assert!(with(&session, |it| PortableSettings::resolve("b", it)).is_err());
    }
}
