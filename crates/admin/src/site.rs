//! The description of sites in plans and in the status, and the health check of their lag.

use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{Table, presets};
use gramme_config::time::format_duration;
use serde::{Deserialize, Serialize};

use crate::health_check::{CheckCode, HealthCheck};
use crate::sanitize::printable_name;

/// The lag of a site from which the `site-behind` warning appears.
const LAG_WARNING_MS: u64 = 30_000;

/// What a site can do without the others, for buckets with the default quorums.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SiteLayout {
    pub name: String,
    pub members: usize,
    /// The lowest number of replicas that a key has at the site.
    pub replicas: u8,
    /// Whether the site has a majority of every key's replicas, and therefore serves strict keys alone.
    pub serves_strict_keys: bool,
    /// Whether the site has a majority of the members, and can therefore change the layout alone.
    pub can_change_layout: bool,
}

/// The state of one site, as the responding node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SiteStatus {
    pub layout: SiteLayout,
    /// Whether the responding node is at this site.
    pub is_local: bool,
    /// The number of members that are alive.
    pub up: usize,
    /// The writes that the responding node's site has of this one, or `None` if it receives none.
    pub received: Option<ReceivedWrites>,
}

/// The extent to which one site has the writes of another.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReceivedWrites {
    /// The Unix time in milliseconds before which no acknowledged write is missing, or `None` if that is unknown.
    pub until_ms: Option<u64>,
    /// The age of that time.
    pub lag_ms: Option<u64>,
    /// The IDs of the failed members whose writes the others have delivered.
    pub left_out: Vec<String>,
}

impl SiteLayout {
    /// Says whether the site serves while it is isolated.
    pub const fn describe_independence(&self) -> &'static str {
        match self.replicas {
            0 => "no",
            1 => "yes",
            _ => "yes, even without one node",
        }
    }

    /// Lists what else the site can do while it is isolated.
    pub const fn describe_majorities(&self) -> &'static str {
        match (self.serves_strict_keys, self.can_change_layout) {
            (true, true) => "strict keys, layout changes",
            (true, false) => "strict keys",
            (false, true) => "layout changes",
            (false, false) => "-",
        }
    }
}

impl ReceivedWrites {
    fn describe_time(&self) -> Option<String> {
        let until = UNIX_EPOCH.checked_add(Duration::from_millis(self.until_ms?))?;
        let lag = format_duration(Duration::from_millis(self.lag_ms?));
        Some(format!("{} ({lag} ago)", humantime::format_rfc3339_seconds(until)))
    }

    /// Describes the time, and names the members that it leaves out by their IDs.
    pub fn describe(&self) -> String {
        let time = self.describe_time().unwrap_or_else(|| "unknown".to_owned());
        if self.left_out.is_empty() { time } else { format!("{time}, without {}", self.left_out.join(", ")) }
    }
}

/// Formats the site and the zone of a node, either of which may be empty.
pub fn describe_location(site: &str, zone: &str) -> String {
    let parts = [site, zone].into_iter().filter(|part| !part.is_empty());
    parts.map(printable_name).collect::<Vec<_>>().join("/")
}

/// Formats the sites that a plan results in.
pub fn plan_table(sites: &[SiteLayout]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header([
        "site",
        "nodes",
        "replicas",
        "serves alone (default quorums)",
        "alone, also has",
    ]);
    for site in sites {
        table.add_row([
            printable_name(&site.name),
            site.members.to_string(),
            site.replicas.to_string(),
            site.describe_independence().to_owned(),
            site.describe_majorities().to_owned(),
        ]);
    }
    table
}

/// Formats the sites of the status, with a star after the local one.
pub fn status_table(sites: &[SiteStatus]) -> Table {
    let mut table = Table::new();
    let header = [
        "site",
        "up",
        "replicas",
        "serves alone (default quorums)",
        "alone, also has",
        "we have its writes until",
    ];
    table.load_style(presets::NOTHING).set_header(header);
    for SiteStatus { layout, is_local, up, received } in sites {
        table.add_row([
            printable_name(&layout.name) + if *is_local { " *" } else { "" },
            format!("{up} of {}", layout.members),
            layout.replicas.to_string(),
            layout.describe_independence().to_owned(),
            layout.describe_majorities().to_owned(),
            received.as_ref().map(ReceivedWrites::describe).unwrap_or_default(),
        ]);
    }
    table
}

/// Reports the sites whose recent writes the local site may lack.
pub(crate) fn sites_behind(sites: &[SiteStatus]) -> Vec<HealthCheck> {
    let Some(local) = sites.iter().find(|site| site.is_local) else { return Vec::new() };
    let local = printable_name(&local.layout.name);
    let check = |site: &SiteStatus| {
        let received = site
            .received
            .as_ref()
            .filter(|received| received.lag_ms.is_none_or(|lag| lag >= LAG_WARNING_MS))?;
        let name = printable_name(&site.layout.name);
        let finding = match received.describe_time() {
            Some(time) => format!("{local} may lack the writes that {name} has accepted after {time}"),
            None => format!("it is not known yet which writes of {name} have reached {local}"),
        };
        let message =
            format!("{finding}. Clients that move to {local} can miss them until the sites have caught up.");
        Some(HealthCheck::new(CheckCode::SiteBehind, message))
    };
    // The writes of a site whose nodes were removed can no longer arrive.
    sites.iter().filter(|site| site.layout.replicas > 0).filter_map(check).collect()
}
