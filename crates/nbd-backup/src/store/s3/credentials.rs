//! Where the credentials come from: variables, a profile, or a role.
//!
//! Without credentials, `object_store` would ask a metadata service for some. So a client always
//! gets a provider from here, and only [`ROLE_VARIABLE`] selects one that sends requests.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::AmazonS3ConfigKey as ConfigKey;
use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, RetryConfig, StaticCredentialProvider};
use parking_lot::Mutex;

use super::profile::{Profile, ProfileFiles};
use super::proxy::Proxy;
use super::settings::{Server, Settings};
use super::transport::Transport;
use super::variables::Variables;
use crate::store::{StoreError, StoreErrorKind, find_cause, root_cause};

pub(super) const ROLE_VARIABLE: &str = "NBDCTL_S3_ROLE";
pub(super) const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
pub(super) const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
pub(super) const METADATA_VARIABLES: [&str; 2] =
    ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT"];

pub(super) enum Credentials {
    Variables(Arc<AwsCredential>),
    Profile(Arc<ProfileKeys>),
    /// `object_store` gets the credentials from the server, and renews them.
    Role(Box<Server>, Vec<(ConfigKey, String)>),
}

/// The keys of a profile.
#[derive(Debug)]
pub(super) struct ProfileKeys {
    name: String,
    files: ProfileFiles,
    latest: Mutex<Arc<AwsCredential>>,
}

/// Explains the failures of a provider, and keeps its credentials out of errors.
#[derive(Debug)]
struct Guarded {
    provider: AwsCredentialProvider,
    settings: Arc<Settings>,
}

/// Whether the variables give the credentials, so that no profile is needed.
pub(super) fn are_in(variables: Variables<'_>) -> Result<bool, StoreError> {
    Ok(variables.first(&[ROLE_VARIABLE, KEY_ID, SECRET_KEY])?.is_some())
}

/// The provider for all requests of a store. This sends no request.
pub(super) fn provider(
    settings: &Arc<Settings>,
    ca_file: Option<&Path>,
) -> Result<AwsCredentialProvider, StoreError> {
    let provider: AwsCredentialProvider = match &settings.credentials {
        Credentials::Variables(keys) => Arc::new(StaticCredentialProvider::new(AwsCredential {
            key_id: keys.key_id.clone(),
            secret_key: keys.secret_key.clone(),
            token: keys.token.clone(),
        })),
        Credentials::Profile(keys) => Arc::clone(keys) as _,
        Credentials::Role(server, options) => {
            let retry_timeout = settings.retry_time;
            let retry =
                RetryConfig { max_retries: usize::MAX, retry_timeout, ..Default::default() };
            let mut builder = AmazonS3Builder::new()
                .with_bucket_name(&settings.bucket)
                .with_retry(retry)
                .with_http_connector(Transport::for_role(settings, server, ca_file)?);
            for (key, value) in options {
                builder = builder.with_config(*key, value);
            }
            // The library exports these providers only as a part of a client.
            let client = builder.build().map_err(|it| StoreError::settings(it.to_string()))?;
            Arc::clone(client.credentials())
        }
    };
    Ok(Arc::new(Guarded { provider, settings: Arc::clone(settings) }))
}

impl Credentials {
    pub(super) fn find(
        variables: Variables<'_>,
        files: ProfileFiles,
        profile: &Profile,
        region: &str,
    ) -> Result<Self, StoreError> {
        if let Some(role) = variables.first(&[ROLE_VARIABLE])? {
            return match role.text.as_str() {
                "instance" => Self::of_instance(variables),
                "container" => Self::of_container(variables),
                "web-identity" => Self::of_web_identity(variables, region),
                _ => Err(role.invalid("must be instance, container or web-identity")),
            };
        }
        if are_in(variables)? {
            return Ok(Self::Variables(Arc::new(AwsCredential {
                key_id: variables.required(KEY_ID, SECRET_KEY)?.text,
                secret_key: variables.required(SECRET_KEY, KEY_ID)?.text,
                token: variables.first(&["AWS_SESSION_TOKEN"])?.map(|token| token.text),
            })));
        }
        let latest = Mutex::new(keys_of(profile)?);
        Ok(Self::Profile(Arc::new(ProfileKeys { name: profile.name.clone(), files, latest })))
    }

    /// `None` for a role.
    pub(super) fn keys(&self) -> Option<Arc<AwsCredential>> {
        match self {
            Self::Variables(keys) => Some(Arc::clone(keys)),
            Self::Profile(keys) => Some(Arc::clone(&keys.latest.lock())),
            Self::Role(..) => None,
        }
    }

    /// What to check if the server refuses the credentials.
    pub(super) fn origin(&self) -> String {
        match self {
            Self::Variables(keys) if keys.token.is_some() => {
                format!("{KEY_ID}, {SECRET_KEY} and AWS_SESSION_TOKEN")
            }
            Self::Variables(_) => format!("{KEY_ID} and {SECRET_KEY}"),
            Self::Profile(keys) => format!("the keys of the profile {:?}", keys.name),
            Self::Role(..) => format!("the role that {ROLE_VARIABLE} selects"),
        }
    }

    /// A metadata service is on the machine's own link, so it never has a proxy.
    fn of_instance(variables: Variables<'_>) -> Result<Self, StoreError> {
        let names = METADATA_VARIABLES;
        let server = Server::new(variables.first(&names)?, "http://169.254.169.254", names[0])?;
        let options = vec![(ConfigKey::MetadataEndpoint, server.base().to_owned())];
        Ok(Self::Role(server.into(), options))
    }

    fn of_container(variables: Variables<'_>) -> Result<Self, StoreError> {
        const RELATIVE: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
        const USER: &str = "the role of a container";
        if let Some(path) = variables.first(&[RELATIVE])? {
            if !path.text.starts_with('/') {
                return Err(path.invalid("must start with /"));
            }
            let options = vec![(ConfigKey::ContainerCredentialsRelativeUri, path.text)];
            return Ok(Self::Role(
                Server::new(None, "http://169.254.170.2", RELATIVE)?.into(),
                options,
            ));
        }
        let url = variables.required("AWS_CONTAINER_CREDENTIALS_FULL_URI", USER)?;
        let token_file = variables.required("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", USER)?;
        let server = Server::new(Some(url), "", "")?;
        let options = vec![
            (ConfigKey::ContainerCredentialsFullUri, server.url.to_string()),
            (ConfigKey::ContainerAuthorizationTokenFile, token_file.text),
        ];
        Ok(Self::Role(server.into(), options))
    }

    fn of_web_identity(variables: Variables<'_>, region: &str) -> Result<Self, StoreError> {
        let required = |name| variables.required(name, "a web identity").map(|value| value.text);
        let names = ["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"];
        let amazon = format!("https://sts.{region}.amazonaws.com");
        let mut server = Server::new(variables.first(&names)?, &amazon, names[0])?;
        server.proxy = Proxy::find(variables, &server.url)?;
        let session = variables.first(&["AWS_ROLE_SESSION_NAME"])?;
        let options = vec![
            (ConfigKey::WebIdentityTokenFile, required("AWS_WEB_IDENTITY_TOKEN_FILE")?),
            (ConfigKey::RoleArn, required("AWS_ROLE_ARN")?),
            (ConfigKey::RoleSessionName, session.map_or_else(|| "nbdctl".into(), |it| it.text)),
            (ConfigKey::StsEndpoint, server.url.to_string()),
        ];
        Ok(Self::Role(server.into(), options))
    }
}

#[async_trait]
impl CredentialProvider for ProfileKeys {
    type Credential = AwsCredential;

    /// Another program may renew a session token during a long run, so this reads the files again.
    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        if self.latest.lock().token.is_some() {
            let files = self.files.clone();
            let keys = tokio::task::spawn_blocking(move || keys_of(&files.read()?)).await;
            // A file that is just being written may lack some lines.
            if let Ok(Ok(keys)) = keys
                && keys.token.is_some()
            {
                *self.latest.lock() = keys;
            }
        }
        Ok(Arc::clone(&self.latest.lock()))
    }
}

#[async_trait]
impl CredentialProvider for Guarded {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let credential = self.provider.get_credential().await.map_err(|error| {
            let (kind, cause) = match find_cause::<StoreError>(&error) {
                Some(cause) => (cause.kind(), cause.to_string()),
                None => (StoreErrorKind::Denied, self.settings.printable(&root_cause(&error))),
            };
            let message = format!("cannot get credentials for {ROLE_VARIABLE}: {cause}");
            object_store::Error::Generic {
                store: "S3",
                source: StoreError::new(kind, message).into(),
            }
        })?;
        self.settings.hide(&credential);
        Ok(credential)
    }
}

fn keys_of(profile: &Profile) -> Result<Arc<AwsCredential>, StoreError> {
    let unsupported = "is not supported; set the variables that `aws configure export-credentials \
                       --format env` prints";
    // The keys beside a role are those of another identity.
    if let Some(role) = profile.first(&["role_arn"])? {
        return Err(role.invalid(unsupported));
    }
    let text = |key| profile.first(&[key]).map(|value| value.map(|value| value.text));
    if let (Some(key_id), Some(secret_key)) =
        (text("aws_access_key_id")?, text("aws_secret_access_key")?)
    {
        return Ok(Arc::new(AwsCredential {
            key_id,
            secret_key,
            token: text("aws_session_token")?,
        }));
    }
    Err(match profile.first(&["credential_process", "sso_session", "sso_start_url"])? {
        Some(method) => method.invalid(unsupported),
        None => StoreError::settings(format!(
            "{KEY_ID} is not set, and the profile {:?} has no keys; set {KEY_ID} and \
             {SECRET_KEY}, AWS_PROFILE, or {ROLE_VARIABLE} for a cloud role",
            profile.name
        )),
    })
}
