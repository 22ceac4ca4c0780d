//! The options that change the world of a seed.

use clap::ValueEnum;

use crate::faults::Fault;
use crate::plant::Plant;
use crate::scenario::Profile;

/// One seed in this many grows its cluster. Such worlds are long, so a draw would make the time for
/// a range of seeds vary much.
const GROWTH_PERIOD: u64 = 8;

/// One seed in this many plays a whole life, for the same reason.
const LIFE_PERIOD: u64 = 16;

/// One seed in this many migrates virtual machines. A draw would change the worlds of all seeds.
const MIGRATION_PERIOD: u64 = 16;

/// One seed in this many takes groups of snapshots, for the same reason.
const GROUPS_PERIOD: u64 = 16;

/// One seed in this many runs backup jobs and restores, for the same reason.
const JOBS_PERIOD: u64 = 16;

/// One seed in this many renames volumes, if its profile allows it.
const RENAMES_PERIOD: u64 = 3;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WorldOptions {
    /// Use this profile instead of the one that each seed selects.
    #[arg(long)]
    pub(crate) profile: Option<Profile>,
    /// Inject only this kind of fault. It must be one of the profile's own kinds.
    #[arg(long, requires = "profile")]
    pub(crate) fault: Option<Fault>,
    /// Enable a planted fault, which the simulation must detect.
    #[arg(long)]
    pub(crate) plant: Option<Plant>,
    /// Run without the user who takes snapshots.
    #[arg(long)]
    pub(crate) no_snapshots: bool,
    /// Split no shards in the profile `growth`.
    #[arg(long)]
    pub(crate) no_splits: bool,
    /// Whether the seed is one of those with renames and a history.
    #[arg(skip)]
    pub(crate) renames: bool,
}

impl WorldOptions {
    /// Refuses a fault whose effects the checks of the profile do not allow for.
    pub(crate) fn check(self) -> Result<(), String> {
        let (Some(profile), Some(fault)) = (self.profile, self.fault) else { return Ok(()) };
        if Fault::specific_to(profile).contains(&fault) {
            return Ok(());
        }
        Err(format!("the profile {} has no fault {}", name(&profile), name(&fault)))
    }

    /// Selects the profiles that have fixed seeds. All others are drawn.
    pub(crate) fn for_seed(self, seed: u64) -> Self {
        let long = match () {
            () if self.plant == Some(Plant::ForgetfulDisks) => None,
            () if seed % LIFE_PERIOD == GROWTH_PERIOD / 2 => Some(Profile::Life),
            () if seed % MIGRATION_PERIOD == 12 => Some(Profile::Migration),
            () if seed % GROUPS_PERIOD == 10 => Some(Profile::Groups),
            () if seed % JOBS_PERIOD == 6 => Some(Profile::Jobs),
            () => seed.is_multiple_of(GROWTH_PERIOD).then_some(Profile::Growth),
        };
        let renames = seed.is_multiple_of(RENAMES_PERIOD) && self.fault.is_none();
        Self { profile: self.profile.or(long), renames, ..self }
    }

    /// The command line flags that select these options.
    pub(crate) fn flags(self) -> impl Iterator<Item = String> {
        let flags = [
            self.profile.map(|profile| format!("--profile={}", name(&profile))),
            self.fault.map(|fault| format!("--fault={}", name(&fault))),
            self.plant.map(|plant| format!("--plant={}", plant.name())),
            self.no_snapshots.then(|| "--no-snapshots".to_owned()),
            self.no_splits.then(|| "--no-splits".to_owned()),
        ];
        flags.into_iter().flatten()
    }
}

fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
