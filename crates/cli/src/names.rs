//! Fetches node names from the cluster and resolves them to node IDs.

use std::time::{Duration, Instant};

use gramme_admin::names::NodeNames;
use gramme_admin::ring_change::Change;
use gramme_config::exit::{self, NOT_FOUND};

use crate::http_client::HttpClient;

/// How long to retry resolving an unknown node name.
const NAME_RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Fetches the names of the cluster's nodes.
pub(crate) fn fetch(client: &HttpClient) -> anyhow::Result<NodeNames> {
    Ok(NodeNames::from_status(&client.status()?))
}

/// Resolves the node names in a layout change to IDs, retrying for nodes that have just started.
pub(crate) fn resolve(names: &mut NodeNames, client: &HttpClient, change: &Change) -> anyhow::Result<Change> {
    let started_at = Instant::now();
    loop {
        let mut resolved = change.clone();
        let found = resolved.nodes().into_iter().try_for_each(|node| {
            *node = names.resolve_id(node)?;
            anyhow::Ok(())
        });
        match found {
            Err(error)
                if exit::code(&error, false) == NOT_FOUND && started_at.elapsed() < NAME_RESOLVE_TIMEOUT =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            found => return found.map(|()| resolved),
        }
        *names = fetch(client)?;
    }
}
