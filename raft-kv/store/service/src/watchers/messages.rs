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
/// `ends_inside_word` tells whether more events of the last revision follow.
pub(super) fn split_into_messages(
    changes: Vec<Change>,
    want_previous: bool,
    message_bytes_max: u64,
    is_unfinished: bool,
) -> Vec<(WatchReply, u64)> {
    let mut messages = Vec::new();
    let mut message_changes = Vec::new();
    let mut message_bytes = 0;

    for change in changes {
        let revision = change.revision;
        // Reserve space for one event, because most revisions have only one.
        let mut revision_events: Vec<Event> = Vec::with_capacity(1);
        for event in change.events {
            let event = strip_unwanted_previous_value(event, want_previous);
            let bytes = event_bytes(&event);

            // Start a new message at the size limit, unless this one is empty: a single event may
            // exceed the limit.
            if message_bytes + bytes > message_bytes_max && message_bytes > 0 {
                // The rest of this revision follows in the next message.
                let unfinished = !revision_events.is_empty();
                if unfinished {
                    let events = std::mem::take(&mut revision_events);
                    message_changes.push(Change { revision, events });
                }
                let changes = std::mem::take(&mut message_changes);
                let reply = WatchReply::Changes {
                    changes,
                    unfinished,
                };
                messages.push((reply, std::mem::take(&mut message_bytes)));
            }

            message_bytes += bytes;
            revision_events.push(event);
        }

        message_changes.push(Change {
            revision,
            events: revision_events,
        });
    }

    if !message_changes.is_empty() {
        let reply = WatchReply::Changes {
            changes: message_changes,
            unfinished: is_unfinished,
        };
        messages.push((reply, message_bytes));
    }
    messages
}

/// Removes the previous value from an event, unless the watcher wants it.
fn strip_unwanted_previous_value(mut event: Event, want_previous: bool) -> Event {
    if !want_previous {
        match &mut event {
            Event::Put { previous, .. } => *previous = None,
            Event::Deleted { previous } => {
                // Copy the key, because it shares its allocation with the value and would keep it
                // in memory.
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
