//! Finds a struct with a field that serde does not restore, such as one with `#[serde(skip)]`.
//!
//! serde never mentions such a field, but the struct is then larger than its decoded fields need.
//! A small field that fits into their padding is not found.

use std::alloc::Layout;
use std::collections::BTreeSet;

use serde::de::DeserializeOwned;

use super::type_shape::{TypeComponent, trace_component};

/// Returns the name of a struct in `T` that has a field which decoding leaves at its default.
pub(crate) fn struct_with_omitted_field<T: DeserializeOwned>() -> Option<&'static str> {
    let mut visited = BTreeSet::new();
    let mut paths = vec![Vec::new()];

    while let Some(path) = paths.pop() {
        let Some(component) = trace_component::<T>(&path) else {
            continue;
        };
        // A type may be recursive.
        let identity = (component.field_hash, component.visitor_type);
        if may_be_rebuilt(&component) || !visited.insert(identity) {
            continue;
        }

        let children: Vec<_> = (0..component.child_count)
            .map(|child| [&path[..], &[child]].concat())
            .collect();
        if component.is_struct && is_larger_than_its_fields::<T>(&component, &children) {
            return Some(component.decoded.name);
        }
        paths.extend(children);
    }
    None
}

/// Whether the application's own code decodes or converts the component, as with `#[serde(from)]`.
/// That code can rebuild what is not stored.
fn may_be_rebuilt(component: &TypeComponent) -> bool {
    // A container such as `Box<T>` has the decoded type in its name.
    let is_converted = component
        .wanted
        .is_some_and(|wanted| !wanted.name.contains(component.decoded.name));
    let visitor = component.visitor_type;
    let is_derived = visitor.contains("::Deserialize") && visitor.contains("::__Visitor");
    is_converted || (component.is_struct && !is_derived)
}

fn is_larger_than_its_fields<T: DeserializeOwned>(
    component: &TypeComponent,
    fields: &[Vec<usize>],
) -> bool {
    let actual = component.decoded.layout;
    // No representation needs more padding than `repr(C)`, which keeps the order of the fields.
    let needed = fields.iter().try_fold(Layout::new::<()>(), |layout, path| {
        let field = trace_component::<T>(path)?.wanted?;
        Some(layout.extend(field.layout).ok()?.0)
    });
    needed.is_some_and(|needed| actual.size() > needed.size().next_multiple_of(actual.align()))
}
