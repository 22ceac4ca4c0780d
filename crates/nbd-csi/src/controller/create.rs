//! Creates volumes and clones. A retry completes the steps that are missing.

use nbd_api::claims::EMPTIED_BYTES;
use nbd_api::kubernetes::{
    Handle, KEY_IN_SECRET, MIGRATABLE, SIZE_LABEL, TOPOLOGY_LABEL, size_label,
};
use nbd_api::{
    CreateVolume, ENCRYPTION_LABEL, Labels, ResizeVolume, VolumeDetails, VolumeSettings,
};
use nbd_api_client::{SETTING_OPTIONS, requests};
use tonic::{Code, Result, Status};
use tracing::{info, warn};

use super::{
    ANCESTORS_LABEL, CREATED_BY, Controller, DRIVER, REQUEST_LABEL, claim, has_encryption,
    is_deleted,
};
use crate::calls::lock;
use crate::limits::{ANCESTORS_TO_FLATTEN, ANCESTORS_TO_WAIT, DEFAULT_SIZE, SIZE_STEP};
use crate::parameters::{self, CLASS, ENCRYPTED, PROJECT, Parameters};
use crate::request::{Access, Sizes, digest, header_bytes, missing, required, stored_name, usable};
use crate::status::of_api;
use crate::v1::{self, volume_content_source::Type};

/// A checked request.
struct Wanted<'a> {
    name: String,
    sizes: Sizes,
    /// The size of the volume with its header, unless the source is larger.
    size: u64,
    is_encrypted: bool,
    source: Option<Source<'a>>,
    settings: VolumeSettings,
    labels: Labels,
    context: Parameters,
}

#[derive(Clone, Copy)]
struct Source<'a> {
    id: &'a str,
    is_snapshot: bool,
}

/// What a clone takes over from its source.
struct Content {
    size: u64,
    ancestors: usize,
    is_encrypted: bool,
}

impl Controller {
    pub(crate) fn create(
        &self,
        request: &v1::CreateVolumeRequest,
    ) -> Result<v1::CreateVolumeResponse> {
        let wanted = Wanted::parse(request)?;
        self.check_topology(request)?;
        let name = wanted.name.as_str();
        let _lock = lock(&self.busy, name)?;
        let found = match self.volume(name)? {
            Some(found) => {
                wanted.check_retry(&found)?;
                if wanted.settings != VolumeSettings::default() {
                    self.update(name, &parameters::change(wanted.settings.clone()))?;
                }
                found
            }
            None => self.begin(&wanted)?,
        };
        let size = match wanted.source {
            Some(source) => self.complete_clone(&found, source, wanted.size)?,
            None => found.volume.size,
        };
        info!(volume = name, size, "volume created");
        let volume = v1::Volume {
            volume_id: Handle { volume: name, is_encrypted: wanted.is_encrypted }.to_string(),
            capacity_bytes: usable(size, wanted.is_encrypted).cast_signed(),
            volume_context: wanted.context.clone(),
            accessible_topology: self.topology.iter().cloned().collect(),
            content_source: request.volume_content_source.clone(),
        };
        Ok(v1::CreateVolumeResponse { volume: Some(volume) })
    }

    fn check_topology(&self, request: &v1::CreateVolumeRequest) -> Result<()> {
        let (Some(own), Some(wanted)) = (&self.topology, &request.accessibility_requirements)
        else {
            return Ok(());
        };
        let is_possible = |place: &v1::Topology| {
            own.segments
                .iter()
                .all(|(key, value)| place.segments.get(key).is_none_or(|it| it == value))
        };
        if wanted.requisite.is_empty() || wanted.requisite.iter().any(is_possible) {
            return Ok(());
        }
        Err(Status::resource_exhausted(
            "no permitted machine has the driver: remove allowedTopologies from the storage class",
        ))
    }

    fn begin(&self, wanted: &Wanted<'_>) -> Result<VolumeDetails> {
        let mut labels = wanted.labels.clone();
        let mut final_size = wanted.size;
        if let Some(source) = wanted.source {
            let Content { size, ancestors, is_encrypted } = self.content(source)?;
            wanted.check_encryption(source, is_encrypted)?;
            wanted.sizes.at_least(usable(size, is_encrypted), "the size of the source")?;
            final_size = final_size.max(size);
            labels.insert(ANCESTORS_LABEL.to_owned(), ancestors.saturating_add(1).to_string());
        }
        labels.insert(SIZE_LABEL.to_owned(), size_label(wanted.sizes.required, final_size));
        if self.topology.is_some() {
            labels.insert(TOPOLOGY_LABEL.to_owned(), "true".to_owned());
        }
        let body = CreateVolume {
            size: wanted.source.is_none().then_some(wanted.size),
            labels,
            source: wanted.source.map(|source| source.name().to_owned()),
            ..CreateVolume::new(&wanted.name, wanted.settings.clone())
        };
        // A half-made clone is invisible, and only its key lets a retry complete it.
        let key = digest(&wanted.name);
        self.api.send(&requests::create_volume(&body, Some(&key))).map_err(of_api)?;
        self.live_volume(&wanted.name)
    }

    fn content(&self, Source { id, is_snapshot }: Source<'_>) -> Result<Content> {
        if !is_snapshot {
            let handle = Handle::parse(id);
            let found = self.live_volume(handle.volume)?;
            let is_encrypted = handle.is_encrypted || has_encryption(&found.volume.labels);
            return Ok(Content {
                size: found.volume.size,
                ancestors: ancestors(&found),
                is_encrypted,
            });
        }
        let unknown = || Status::not_found(format!("there is no snapshot {id:?}"));
        let snapshot = self.described(self.snapshot(id)?.ok_or_else(unknown)?)?;
        Ok(Content {
            size: snapshot.size,
            ancestors: labelled_ancestors(&snapshot.labels).unwrap_or(ANCESTORS_TO_FLATTEN),
            is_encrypted: has_encryption(&snapshot.labels),
        })
    }

    /// Grows the clone, keeps its chain of ancestors short, and returns its size.
    fn complete_clone(&self, clone: &VolumeDetails, source: Source<'_>, size: u64) -> Result<u64> {
        let name = clone.volume.name.as_str();
        // The source was deleted after its lookup, so the clone has none of its data.
        if clone.volume.size == EMPTIED_BYTES {
            self.api.send(&requests::delete_volume(name)).map_err(of_api)?;
            return Err(Status::not_found(format!("the source {:?} was deleted", source.id)));
        }
        if clone.volume.size < size {
            self.resize(name, ResizeVolume { size, force: false })?;
        }
        let count = ancestors(clone);
        if count >= ANCESTORS_TO_FLATTEN {
            let error = self.api.send(&requests::flatten_volume(name)).err();
            if count >= ANCESTORS_TO_WAIT {
                let state = error.map_or_else(|| "the copy is running".into(), |it| it.to_string());
                return Err(Status::aborted(format!(
                    "volume {name:?} has {count} ancestors, and is ready once it is flat: {state}"
                )));
            } else if let Some(error) = error {
                warn!(volume = name, ancestors = count, %error, "the clone is not flattened");
            }
        }
        Ok(size.max(clone.volume.size))
    }
}

impl<'a> Wanted<'a> {
    fn parse(request: &'a v1::CreateVolumeRequest) -> Result<Self> {
        let name = stored_name(&request.name)?;
        request.volume_capabilities.first().ok_or_else(|| missing("volume_capabilities"))?;
        let context = parameters::context(&request.parameters)?;
        let mut floor =
            Access::size_min(&request.volume_capabilities, &context, Code::InvalidArgument)?;
        let source = request.volume_content_source.as_ref().map(Source::parse).transpose()?;
        let is_encrypted = parameters::is_true(&request.parameters, ENCRYPTED)?;
        let header = header_bytes(is_encrypted);
        let sizes = Sizes::parse(request.capacity_range)?.after_header(header);
        if sizes.required == 0 && source.is_none() {
            floor = floor.max(DEFAULT_SIZE.min(sizes.limit / SIZE_STEP * SIZE_STEP));
        }
        let size =
            sizes.at_least(floor, "the smallest size for this file system or device")? + header;

        let known = [&[PROJECT][..], &SETTING_OPTIONS, &[MIGRATABLE, CLASS, ENCRYPTED]].concat();
        parameters::only(&request.parameters, &known)?;
        parameters::only(&request.mutable_parameters, &SETTING_OPTIONS)?;
        let mut given = request.parameters.clone();
        given.extend(request.mutable_parameters.clone());
        // A clone grows in a later step, so its size alone does not show what was requested.
        let origin = source.map(|source| format!("{} {size}", source.id)).unwrap_or_default();
        let values =
            SETTING_OPTIONS.map(|name| given.get(name).map_or("", String::as_str)).join("\n");
        let migratable = if context.is_empty() { "" } else { "\nmigratable" };
        let mut labels = parameters::labels(&given);
        labels.extend(claim::labels(&request.volume_capabilities)?);
        labels.insert(CREATED_BY.to_owned(), DRIVER.to_owned());
        let mut summary = format!("{origin}\n{values}{migratable}");
        if is_encrypted {
            summary += "\nencrypted";
            labels.insert(ENCRYPTION_LABEL.to_owned(), KEY_IN_SECRET.to_owned());
        }
        labels.insert(REQUEST_LABEL.to_owned(), digest(&summary));
        let name = format!("{}/{name}", parameters::project(&given)?);
        let settings = parameters::settings(&given)?;
        Ok(Self { name, sizes, size, is_encrypted, source, settings, labels, context })
    }

    /// A clone has the bytes of its source, so it can neither gain nor lose encryption.
    fn check_encryption(&self, source: Source<'_>, is_encrypted: bool) -> Result<()> {
        if is_encrypted == self.is_encrypted {
            return Ok(());
        }
        let state = if is_encrypted { "encrypted" } else { "not encrypted" };
        Err(Status::invalid_argument(format!(
            "the source {:?} is {state}: use a storage class with `encrypted: \"{is_encrypted}\"`, \
             or copy the files into a new claim",
            source.id
        )))
    }

    /// Refuses a volume that an earlier attempt of this request cannot have made.
    fn check_retry(&self, found: &VolumeDetails) -> Result<()> {
        let size = found.volume.size;
        let difference = if is_deleted(found) {
            "it was deleted, and stays for its snapshots".to_owned()
        } else if found.volume.labels.get(REQUEST_LABEL) != self.labels.get(REQUEST_LABEL) {
            "it was created with another source, size or parameters".to_owned()
        } else if usable(size, self.is_encrypted) > self.sizes.limit
            || (self.source.is_none() && size < self.size)
        {
            format!("it has {size} bytes")
        } else {
            return Ok(());
        };
        Err(Status::already_exists(format!("volume {:?} exists, but {difference}", self.name)))
    }
}

impl<'a> Source<'a> {
    fn parse(given: &'a v1::VolumeContentSource) -> Result<Self> {
        let (id, is_snapshot) = match &given.r#type {
            Some(Type::Snapshot(source)) => (source.snapshot_id.as_str(), true),
            Some(Type::Volume(source)) => (source.volume_id.as_str(), false),
            None => ("", false),
        };
        Ok(Self { id: required("the id in volume_content_source", id)?, is_snapshot })
    }

    /// The name in the cluster. A snapshot may be called `luks`.
    fn name(self) -> &'a str {
        if self.is_snapshot { self.id } else { Handle::parse(self.id).volume }
    }
}

/// The control API names only the parent, so the driver counts for itself. It assumes a long chain
/// for a volume that somebody else has cloned or rolled back.
pub(super) fn ancestors(found: &VolumeDetails) -> usize {
    let counted = labelled_ancestors(&found.volume.labels);
    found.parent.as_ref().map_or(0, |_| counted.unwrap_or(ANCESTORS_TO_FLATTEN))
}

fn labelled_ancestors(labels: &Labels) -> Option<usize> {
    labels.get(ANCESTORS_LABEL)?.parse().ok()
}
