//! Objects in an S3 bucket. `object_store` does the signing, the retries and the paging.

mod answer;
mod credentials;
mod listing;
mod portable;
mod profile;
mod proxy;
mod settings;
#[cfg(test)]
mod tests;
mod transport;
mod variables;

use std::collections::HashSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::TryStreamExt;
use jiff::Timestamp;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientOptions, GetOptions, ObjectStore, ObjectStoreExt, RetryConfig, RetryError,
};
use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{HeaderMap, HeaderValue};

pub use self::portable::{PortableSettings, portable_settings};
pub use self::proxy::web_proxy;
pub(super) use self::settings::Settings;
use self::transport::{RequestedBytes, Transport};
pub(super) use self::variables::Variables;
use super::limits::LAST_RETRIES;
use super::{Location, Object, Store, StoreError, StoreErrorKind, find_cause, root_cause};
use crate::repository::HEADER_PATH;

pub(super) struct S3Store {
    location: Location,
    settings: Arc<Settings>,
    transport: Transport,
    /// Repeats a request for some time.
    patient: Client,
    /// Repeats a request a few times, however long each attempt takes.
    brief: Client,
    /// The paths for which patience has not helped.
    unreadable: Mutex<HashSet<String>>,
}

/// A client of the library, with the means to build it again.
struct Client {
    objects: PrefixStore<AmazonS3>,
    builder: AmazonS3Builder,
    prefix: Path,
}

impl Client {
    fn new(builder: AmazonS3Builder, prefix: Path) -> object_store::Result<Self> {
        Ok(Self {
            objects: PrefixStore::new(builder.clone().build()?, prefix.clone()),
            builder,
            prefix,
        })
    }

    /// A client that adds `headers`. The library signs no other header of a single request.
    fn with_headers(&self, headers: HeaderMap) -> object_store::Result<Self> {
        let options = ClientOptions::new().with_default_headers(headers);
        Self::new(self.builder.clone().with_client_options(options), self.prefix.clone())
    }
}

impl S3Store {
    pub(super) fn open(
        prefix: &str,
        settings: Settings,
        ca_file: Option<&std::path::Path>,
    ) -> Result<Self, StoreError> {
        let location = Location::S3 { bucket: settings.bucket.clone(), prefix: prefix.to_owned() };
        let settings = Arc::new(settings);
        let transport = Transport::for_bucket(&settings, ca_file)?;
        let builder = AmazonS3Builder::new()
            .with_bucket_name(&settings.bucket)
            .with_region(&settings.region)
            .with_endpoint(settings.server.base())
            // This only keeps the library from adding the bucket, which the URL has in any style.
            .with_virtual_hosted_style_request(true)
            .with_credentials(credentials::provider(&settings, ca_file)?)
            .with_http_connector(transport.clone())
            .with_disable_bulk_delete(true);
        let client = |max_retries, retry_timeout| {
            let retry = RetryConfig { max_retries, retry_timeout, ..RetryConfig::default() };
            let prefix = Path::parse(prefix).map_err(object_store::Error::from);
            prefix
                .and_then(|prefix| Client::new(builder.clone().with_retry(retry), prefix))
                .map_err(|error| StoreError::settings(format!("cannot open {location}: {error}")))
        };
        let patient = client(usize::MAX, settings.retry_time)?;
        let brief = client(LAST_RETRIES, Duration::MAX)?;
        Ok(Self { location, settings, transport, patient, brief, unreadable: Mutex::default() })
    }

    async fn write(&self, client: &Client, path: &str, content: Bytes) -> Result<(), StoreError> {
        let hashed = content.clone();
        let headers = tokio::task::spawn_blocking(move || checksum_header(&hashed)).await;
        let headers = headers.map_err(|error| self.failure("write", path, &error))?;
        let put =
            async { client.with_headers(headers)?.objects.put(&path.into(), content.into()).await };
        put.await.map(drop).map_err(|error| self.failure("write", path, &error))
    }

    async fn read(
        &self,
        client: &Client,
        path: &str,
        range: &Range<u64>,
    ) -> Result<Bytes, StoreError> {
        // Servers read offsets as signed numbers.
        let range = range.start..range.end.min(i64::MAX.unsigned_abs());
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let mut options = GetOptions::new().with_range(Some(range.clone()));
        options.extensions.insert(RequestedBytes(range.end - range.start));
        let read = async { client.objects.get_opts(&path.into(), options).await?.bytes().await };
        read.await.or_else(|error| match find_cause(&error).and_then(RetryError::status) {
            Some(StatusCode::RANGE_NOT_SATISFIABLE) => Ok(Bytes::new()),
            _ => Err(self.failure("read", path, &error)),
        })
    }

    /// Whether the server delivers the one object that each repository has.
    async fn is_serving(&self) -> bool {
        self.read(&self.brief, HEADER_PATH, &(0..1)).await.is_ok()
    }

    /// Whether a request has used up its retries although the server works.
    async fn failed_alone(&self, path: &str, error: &StoreError) -> bool {
        error.kind() == StoreErrorKind::Unavailable
            && path != HEADER_PATH
            && self.is_serving().await
    }

    fn failure(
        &self,
        verb: &str,
        path: &str,
        error: &(dyn std::error::Error + 'static),
    ) -> StoreError {
        let (kind, cause) = match find_cause::<StoreError>(error) {
            Some(cause) => (cause.kind(), cause.to_string()),
            None => (StoreErrorKind::Other, self.settings.printable(&root_cause(error))),
        };
        StoreError::new(kind, format!("cannot {verb} {}/{path}: {cause}", self.location))
    }
}

#[async_trait]
impl Store for S3Store {
    async fn put(&self, path: &str, content: Bytes) -> Result<(), StoreError> {
        match self.write(&self.patient, path, content.clone()).await {
            // On a slow link, the first attempt alone outlasts the time for retries.
            Err(error) if self.failed_alone(path, &error).await => {
                self.write(&self.brief, path, content).await
            }
            result => result,
        }
    }

    async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let was_unreadable = self.unreadable.lock().contains(path);
        if !(was_unreadable && self.is_serving().await) {
            match self.read(&self.patient, path, &range).await {
                Err(error) if self.failed_alone(path, &error).await => {}
                result => return result,
            }
        }
        match self.read(&self.brief, path, &range).await {
            // A server that has lost the data of an object still lists it.
            Err(error) if self.failed_alone(path, &error).await => {
                self.unreadable.lock().insert(path.to_owned());
                let message = format!("{error}; other objects are readable");
                Err(StoreError::new(StoreErrorKind::Unreadable, message))
            }
            result => result,
        }
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        let directory = Path::from(prefix);
        let failed = |error| self.failure("list", prefix, &error);
        listing::counted(async {
            let (mut listing, mut objects) =
                (self.patient.objects.list(Some(&directory)), Vec::new());
            while let Some(entry) = listing.try_next().await.map_err(failed)? {
                let modified = Timestamp::from_millisecond(entry.last_modified.timestamp_millis())
                    .map_err(|error| self.failure("list", prefix, &error))?;
                // Web consoles store a new folder as an empty object.
                if entry.location != directory {
                    objects.push(Object {
                        path: entry.location.into(),
                        size: entry.size,
                        modified,
                    });
                }
            }
            Ok::<_, StoreError>(objects)
        })
        .await
    }

    async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let directory = Path::from(prefix);
        let listing =
            listing::counted(self.patient.objects.list_with_delimiter(Some(&directory))).await;
        let listing = listing.map_err(|error| self.failure("list", prefix, &error))?;
        Ok(listing.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    async fn delete(&self, path: &str) -> Result<(), StoreError> {
        let deleted = self.patient.objects.delete(&path.into()).await;
        match deleted.map_err(|error| self.failure("delete", path, &error)) {
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }

    fn is_archived(&self, path: &str) -> bool {
        self.transport.is_archived(path)
    }
}

impl fmt::Debug for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The library's output would show the access key.
        f.debug_struct("S3Store").field("location", &self.location).finish_non_exhaustive()
    }
}

/// A bucket with Object Lock needs a checksum. Some servers refuse the newer `x-amz-checksum-`.
fn checksum_header(content: &[u8]) -> HeaderMap {
    let checksum = BASE64_STANDARD.encode(Md5::digest(content));
    let mut headers = HeaderMap::new();
    headers.insert("content-md5", HeaderValue::try_from(checksum).expect("Base64 is printable"));
    headers
}
