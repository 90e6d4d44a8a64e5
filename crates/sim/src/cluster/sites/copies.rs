//! Checks how many copies of the data cross the links between sites when a replica is filled.

use gramme_api::{ClientRequest, LWW_TYPE, Response};
use gramme_object::{Content, WriteOp};

use super::{Check, Disturbance, SECOND_US, SETTLE_US, SiteFault, SiteNodes, SitesCheck, TRANSITION_US};
use crate::cluster::data_types::{key_in, new_put};
use crate::crdt_model::Consistency;
use crate::history::RuntimeViolation;

/// The number and the size of the values that make the workload's own rows negligible.
const VALUES: usize = 32;
const VALUE_BYTES: usize = 60_000;

impl SitesCheck {
    /// Stores the large values at all sites, and then begins to count the bytes on the links.
    pub(super) fn store_large_values(&mut self) -> Check {
        for number in 0..VALUES {
            let key = key_in(LWW_TYPE, "large", number.to_string());
            let value = WriteOp::Put(Content::from_body(&vec![b'x'; VALUE_BYTES]));
            let put = ClientRequest::Put(Box::new(new_put(key, value, Consistency::Sloppy, 5_000)));
            let request_id = self.cluster.send_request(0, put);
            while !self.cluster.has_response(request_id) {
                self.run_clients(SECOND_US / 100)?;
            }
            let response = self.cluster.take_response(request_id);
            if !matches!(response, Some(Response::Put(Ok(_)))) {
                return Err(RuntimeViolation::Unavailable(
                    self.describe(&format!("a put ended with {response:?}")),
                ));
            }
        }
        self.run_clients(TRANSITION_US)?;
        for site in self.sites.clone().iter().chain(&self.extra_site.clone()) {
            self.take_row_bytes_to(site);
        }
        Ok(())
    }

    /// Checks that other sites have sent `site` hardly more than the given number of `copies` of the large values.
    pub(super) fn check_copies_sent_to(&mut self, site: &SiteNodes, copies: usize) -> Check {
        let (sent, one_copy) = (self.take_row_bytes_to(site), VALUES * VALUE_BYTES);
        if sent > (copies * one_copy + one_copy / 10) as u64 {
            let finding =
                format!("nodes {:?} got {sent} bytes from other sites for data of {one_copy}", site.nodes);
            return Err(RuntimeViolation::Unbounded(self.describe(&finding)));
        }
        Ok(())
    }

    /// Replaces a disk at a site that has another replica.
    pub(super) fn check_recovery_stays_at_site(&mut self) -> Check {
        let Some(site) = self.sites.iter().find(|site| site.site.replicas > 1).cloned() else {
            return Ok(());
        };
        self.store_large_values()?;
        let lost_disk = Disturbance::Fault(SiteFault::LostDisk(site.nodes[0]));
        self.begin(lost_disk);
        self.run_clients(SECOND_US)?;
        self.end(lost_disk);
        self.run_clients(SETTLE_US)?;
        if self.cluster.stats(site.nodes[0]).is_none_or(|stats| stats.partitions_recovering > 0) {
            return Err(RuntimeViolation::NoProgress(self.describe("the recovery has not ended")));
        }
        self.check_copies_sent_to(&site, 0)
    }

    fn take_row_bytes_to(&mut self, site: &SiteNodes) -> u64 {
        let links = self.links_from(site).into_iter();
        links
            .map(|(near, remote)| std::mem::take(&mut self.cluster.network.link(remote, near).row_bytes))
            .sum()
    }
}
