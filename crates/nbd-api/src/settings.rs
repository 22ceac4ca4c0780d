//! The settings of a volume, as one value that a copy can pass on.
//!
//! Each conversion names every field. The compiler therefore finds those that a new setting needs.

use crate::{CreateVolume, Labels, UpdateVolume, Volume};

/// What a user chooses for a volume, besides its name, size and content. [`Volume`] describes the
/// fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSettings {
    pub description: String,
    pub labels: Labels,
    pub snapshot_schedule: Option<String>,
    pub iops_limit: Option<u64>,
    pub bandwidth_limit: Option<u64>,
}

impl CreateVolume {
    /// The request for an empty volume with the default size and no settings.
    pub fn named(name: impl Into<String>) -> Self {
        Self::new(name, VolumeSettings::default())
    }

    /// The request for an empty volume with the default size.
    pub fn new(name: impl Into<String>, settings: VolumeSettings) -> Self {
        let VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            settings;
        Self {
            name: name.into(),
            size: None,
            source: None,
            description,
            labels,
            snapshot_schedule,
            iops_limit,
            bandwidth_limit,
        }
    }
}

impl From<Volume> for VolumeSettings {
    fn from(volume: Volume) -> Self {
        let Volume { description, labels, snapshot_schedule, iops_limit, bandwidth_limit, .. } =
            volume;
        Self { description, labels, snapshot_schedule, iops_limit, bandwidth_limit }
    }
}

impl From<CreateVolume> for VolumeSettings {
    fn from(request: CreateVolume) -> Self {
        Self {
            description: request.description,
            labels: request.labels,
            snapshot_schedule: request.snapshot_schedule,
            iops_limit: request.iops_limit,
            bandwidth_limit: request.bandwidth_limit,
        }
    }
}

/// Replaces the description. The volume keeps each label, schedule or limit that the settings lack.
impl From<VolumeSettings> for UpdateVolume {
    fn from(settings: VolumeSettings) -> Self {
        let VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            settings;
        let description = Some(description);
        let labels = labels.into_iter().map(|(name, value)| (name, Some(value))).collect();
        Self { description, labels, snapshot_schedule, iops_limit, bandwidth_limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume() -> Volume {
        Volume {
            name: "db".into(),
            id: "1".into(),
            branch: None,
            shard: 0,
            size: 4096,
            description: "the shop".into(),
            labels: [("team".into(), "a".into())].into(),
            created: None,
            modified: None,
            snapshot_schedule: Some("daily:7".into()),
            iops_limit: Some(50),
            bandwidth_limit: Some(2 << 20),
            fill: None,
        }
    }

    /// The pattern has no `..`, so a new field of a volume needs a decision here.
    #[test]
    fn the_settings_are_all_that_a_user_chooses_besides_name_and_size() {
        let Volume {
            name: _,
            id: _,
            branch: _,
            shard: _,
            size: _,
            created: _,
            modified: _,
            fill: _,
            description,
            labels,
            snapshot_schedule,
            iops_limit,
            bandwidth_limit,
        } = volume();
        let expected =
            VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit };
        assert_eq!(VolumeSettings::from(volume()), expected);
    }

    #[test]
    fn a_creation_carries_every_setting() {
        let request = CreateVolume::new("copy", volume().into());
        assert_eq!((request.name.as_str(), request.size, &request.source), ("copy", None, &None));
        assert_eq!(VolumeSettings::from(request), volume().into());
        assert_eq!(VolumeSettings::from(CreateVolume::named("db")), VolumeSettings::default());
    }

    #[test]
    fn an_update_carries_every_setting_and_removes_none() {
        let UpdateVolume { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            VolumeSettings::from(volume()).into();
        assert_eq!(description.as_deref(), Some("the shop"));
        assert_eq!(labels, [("team".into(), Some("a".into()))].into());
        assert_eq!(snapshot_schedule.as_deref(), Some("daily:7"));
        assert_eq!((iops_limit, bandwidth_limit), (Some(50), Some(2 << 20)));

        let blank = UpdateVolume { description: Some(String::new()), ..UpdateVolume::default() };
        assert_eq!(UpdateVolume::from(VolumeSettings::default()), blank);
    }
}
