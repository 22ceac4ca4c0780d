//! The settings of each cluster that makes backups in a repository.

use jiff::Timestamp;
use nbd_api::saved_settings::SavedSettings;
use serde::{Deserialize, Serialize};

use crate::error::catch_damage;
use crate::limits::format::VERSION;
use crate::piece::Role;
use crate::series::Series;
use crate::{Damage, Repository, Result};

const DIRECTORY: &str = "settings";

/// The last settings of one cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterSettings {
    version: u64,
    pub cluster_id: String,
    /// When a backup first found the cluster with these settings.
    pub saved: Timestamp,
    pub settings: SavedSettings,
}

impl Repository {
    /// Stores the settings of a cluster. Writes nothing if the repository has them already.
    ///
    /// # Errors
    /// The store fails.
    pub async fn save_settings(&self, cluster_id: &str, settings: SavedSettings) -> Result<()> {
        let series = Series::of(self, DIRECTORY, Role::Settings, cluster_id).await?;
        let present = series.read_if_sound::<ClusterSettings>().await?;
        if present.is_some_and(|present| present.settings == settings) {
            return Ok(());
        }
        let (cluster_id, saved) = (cluster_id.to_owned(), Timestamp::now());
        series.replace(&ClusterSettings { version: VERSION, cluster_id, saved, settings }).await
    }

    /// The settings of each cluster.
    ///
    /// # Errors
    /// The store fails.
    pub async fn cluster_settings(&self) -> Result<Vec<Result<ClusterSettings, Damage>>> {
        let mut all = Vec::new();
        for series in Series::all(self, DIRECTORY, Role::Settings).await? {
            all.extend(catch_damage(series.read().await)?.transpose());
        }
        Ok(all)
    }
}
