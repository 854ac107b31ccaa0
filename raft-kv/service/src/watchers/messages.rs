//! Splits a watcher's changes into messages of limited size.

use std::mem::size_of;

use bytes::Bytes;
use raft_kv_api::wire::CLIENT_FRAME_BYTES_MAX;
use raft_kv_api::{Change, Event, KEY_BYTES_MAX, KeyValue, VALUE_BYTES_MAX, WatchReply};

/// The maximum size of the events in a message, though one event is always allowed. It is far below
/// the limit on a client's frames.
pub(super) const MESSAGE_BYTES_MAX: u64 = 512 << 10;
// The largest event with its previous value must fit into a frame. A client that rejected the frame
// would request the event again and again.
const _: () =
    assert!(2 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + (64 << 10) <= CLIENT_FRAME_BYTES_MAX as usize);

/// Splits changes into messages of about `message_bytes_max`, and returns each with its size.
/// `is_unfinished` tells whether more events of the last revision follow.
pub(super) fn split_into_messages(
    changes: Vec<Change>,
    want_previous: bool,
    message_bytes_max: u64,
    is_unfinished: bool,
) -> Vec<(WatchReply, u64)> {
    let mut messages = Vec::new();
    let mut open = Vec::new();
    let mut open_bytes = 0;

    for change in changes {
        let revision = change.revision;
        // Most changes have one event.
        let mut part: Vec<Event> = Vec::with_capacity(1);
        for event in change.events {
            let event = shown(event, want_previous);
            let bytes = event_bytes(&event);

            // A single event may be larger than the limit.
            if open_bytes + bytes > message_bytes_max && open_bytes > 0 {
                // The rest of this revision follows in the next message.
                let unfinished = !part.is_empty();
                if unfinished {
                    let events = std::mem::take(&mut part);
                    open.push(Change { revision, events });
                }
                let changes = std::mem::take(&mut open);
                let reply = WatchReply::Changes {
                    changes,
                    unfinished,
                };
                messages.push((reply, std::mem::take(&mut open_bytes)));
            }

            open_bytes += bytes;
            part.push(event);
        }

        open.push(Change {
            revision,
            events: part,
        });
    }

    if !open.is_empty() {
        let reply = WatchReply::Changes {
            changes: open,
            unfinished: is_unfinished,
        };
        messages.push((reply, open_bytes));
    }
    messages
}

/// Removes the previous value from an event, unless the watcher wants it.
fn shown(mut event: Event, want_previous: bool) -> Event {
    if !want_previous {
        match &mut event {
            Event::Put { previous, .. } => *previous = None,
            Event::Deleted { previous } => {
                // The key and the value share their memory.
                previous.key = Bytes::copy_from_slice(&previous.key);
                previous.value = Bytes::new();
            }
        }
    }
    event
}

/// Estimates the memory that an event takes until it is encoded. Its encoding is smaller.
fn event_bytes(event: &Event) -> u64 {
    let kv = |kv: &KeyValue| kv.key.len() + kv.value.len();
    let bytes = match event {
        Event::Put { kv: now, previous } => kv(now) + previous.as_ref().map_or(0, kv),
        Event::Deleted { previous } => kv(previous),
    };
    (size_of::<Event>() + bytes) as u64
}
