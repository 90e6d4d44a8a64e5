//! The native protocol: converts between its messages and the replica's requests and responses.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Change, Command, Object};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions};
use gramme_wire::ClientMessage;
use gramme_wire::client::{self, Found, GetReply, Items, PageReply, PutReply, Stored};

use crate::requests::clamp_timeout;

/// What a client's message requests.
pub enum Asked {
    /// A request for the replica.
    Request(ClientRequest),
    /// The ring.
    Ring,
    /// A request that is refused without asking the replica, with the response.
    Refused(Response),
}

/// Converts a client's message. Returns `None` for replies, which clients do not send.
pub fn asked(message: ClientMessage, max_value: usize) -> Option<Asked> {
    Some(match message {
        ClientMessage::Ring(_) => Asked::Ring,
        ClientMessage::Get(client::Get { key, options }) => {
            let options = GetOptions { timeout: clamp_timeout(options.timeout), ..options };
            Asked::Request(ClientRequest::Get(ClientGet::new(key, options)))
        }
        ClientMessage::Page(mut page) => {
            page.options.timeout = clamp_timeout(page.options.timeout);
            Asked::Request(ClientRequest::Page(Box::new(page)))
        }
        ClientMessage::Put(put) => {
            let largest = match &put.change {
                Change::Put(content) => content.body().len(),
                Change::Commands(commands) => commands.iter().map(Command::size).max().unwrap_or(0),
                Change::Delete | Change::Touch => 0,
            };
            if largest > max_value {
                let error = PutError::ValueTooLarge { limit: max_value as u64 };
                return Some(Asked::Refused(Response::Put(Err(error))));
            }
            Asked::Request(ClientRequest::Put(Box::new(ClientPut {
                // Empty if the client has read nothing. Its delete then replaces nothing.
                context: Some(put.context),
                change: put.change,
                expiry: put.expiry,
                options: PutOptions { timeout: clamp_timeout(put.options.timeout), ..put.options },
                identity: Some((put.origin, put.request)),
                ..ClientPut::new(put.key, None)
            })))
        }
        ClientMessage::RingReply(_)
        | ClientMessage::GetReply(_)
        | ClientMessage::PageReply(_)
        | ClientMessage::PutReply(_)
        | ClientMessage::Unsupported(_) => return None,
    })
}

/// The small reply in place of one that does not fit: a value can be read elsewhere, or later, and a put is done all the same.
/// Its context goes with the value, as it covers siblings that the writer now does not see.
pub fn without_value(message: ClientMessage) -> ClientMessage {
    match message {
        ClientMessage::GetReply(reply) => {
            ClientMessage::GetReply(GetReply { outcome: Err(GetError::Busy), ..reply })
        }
        ClientMessage::PutReply(PutReply { ring, outcome }) => {
            let outcome = outcome.map(|stored| Stored {
                object: None,
                context: Bytes::new(),
                replies: Vec::new(),
                ..stored
            });
            ClientMessage::PutReply(PutReply { ring, outcome })
        }
        ClientMessage::PageReply(reply) => {
            ClientMessage::PageReply(PageReply { outcome: Err(GetError::Busy), ..reply })
        }
        other => other,
    }
}

/// Converts a response to a message. Returns `None` for responses that native clients cannot request.
pub fn answer(ring: u64, response: Response) -> Option<ClientMessage> {
    let encoded = |object: Object| Bytes::from(object.encode());
    let found = |found: gramme_api::Found| Found { context: found.context, object: encoded(found.object) };
    Some(match response {
        Response::Get(outcome) => ClientMessage::GetReply(GetReply { ring, outcome: outcome.map(found) }),
        Response::Page(outcome) => {
            let items = |page: gramme_api::Items| Items {
                items: page.items.into_iter().map(|(key, item)| (key, found(item))).collect(),
                next: page.next,
            };
            ClientMessage::PageReply(PageReply { ring, outcome: outcome.map(items) })
        }
        Response::Put(outcome) => {
            let stored = |stored: gramme_api::Stored| Stored {
                context: stored.context,
                receipt: stored.receipt,
                object: stored.object.map(encoded),
                replies: stored.replies,
            };
            ClientMessage::PutReply(PutReply { ring, outcome: outcome.map(stored) })
        }
        Response::Keys(_)
        | Response::Properties(_)
        | Response::SetProperties(_)
        | Response::Status(_)
        | Response::Explained(_)
        | Response::Losses(_)
        | Response::Admitted
        | Response::Plan(_)
        | Response::Ring { .. }
        | Response::Forfeits(_)
        | Response::Leaves(_)
        | Response::Excerpt(_)
        | Response::AllProperties(_)
        | Response::Transfers(_) => {
            return None;
        }
    })
}

#[cfg(test)]
mod tests {
    use gramme_object::{Expiry, Key};

    use super::*;

    /// `None` would delete whatever is there.
    #[test]
    fn delete_without_a_context_replaces_nothing() {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let (context, options) = (Bytes::new(), PutOptions::default());
        let (change, expiry) = (Change::Delete, Expiry::AsBucket);
        let put = client::Put { origin: 1, request: 1, key, context, change, expiry, options };
        let Some(Asked::Request(ClientRequest::Put(put))) = asked(ClientMessage::Put(put), 1) else {
            panic!("a put")
        };
        assert_eq!(put.context, Some(Bytes::new()));
    }
}
