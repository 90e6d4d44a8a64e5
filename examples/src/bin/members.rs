//! Who is there, and who is alive (gramme-gossip).
//!
//! `members NAME ADDRESS [ADDRESS-OF-ANOTHER...]`
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "it is a command")]

use anyhow::bail;
use gramme_gossip::Member;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, address, others @ ..] = &arguments[..] else {
        bail!("usage: members NAME ADDRESS [OTHER...]")
    };
    let me = Member::start(name, address, others, [7; 32]).await?;
    println!("{name} is at {}", me.address());
    let mut known = 1;
    loop {
        let members = me.changed().await;
        if std::mem::replace(&mut known, members.len()) != known {
            me.set_details(format!("{name} knows {known}"))?;
        }
        for (record, opinion) in members {
            println!("{} is {opinion:?}: {}", record.node, record.profile.details.escape_ascii());
        }
    }
}
