//! The compatibility table: shapes and edits of types, and whether a node accepts or rejects each.
//!
//! Each row is a variant of [`Old`] and of [`New`]. So two applications serve all rows.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::sample_types::*;

pub(super) struct Row {
    pub(super) stored: Old,
    /// The value that the new application reads, or a part of its rejection.
    pub(super) expected: Result<New, &'static str>,
}

macro_rules! table {
    (
        shapes { $($shape:ident: $type:ty = $value:expr;)* }
        edits { $($edit:ident: $old:ty = $stored:expr => $new:ty = $expected:expr;)* }
    ) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub(super) enum Old { $($shape($type),)* $($edit($old),)* }

        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub(super) enum New { $($shape($type),)* $($edit($new),)* }

        pub(super) fn rows() -> Vec<Row> {
            vec![
                $(Row { stored: Old::$shape($value), expected: Ok(New::$shape($value)) },)*
                $(Row { stored: Old::$edit($stored), expected: $expected.map(New::$edit) },)*
            ]
        }
    };
}

const POINT: Point = Point { x: 1, y: 2 };
const LOSES_Y: &str = ".y`: this program does not keep this field";

fn flat<T>(rest: T) -> Flat<T> {
    Flat { id: 7, rest }
}

/// Wraps a value so that serde reads it into a buffer before it knows the value's type.
fn buffered<T>(value: T) -> Internal<Field<T>> {
    Internal::Full(Field { value })
}

table! {
    shapes {
        Json: Value = json!({"a": [1, -2, 0.5, null, "x", true, {}], "b": u64::MAX});
        OptionalJson: [Option<Value>; 2] = [None, Some(Value::Null)];
        NestedOptions: [Option<Option<u8>>; 3] = [None, Some(None), Some(Some(0))];
        OptionalUnit: [Option<()>; 2] = [None, Some(())];
        LargeIntegers: (u128, i128, i128, i64) = (u128::MAX, i128::MIN, -1 << 64, i64::MIN);
        Floats: (f32, f64, f64) = (0.1, 0.1, f64::NEG_INFINITY);
        Binary: (Bytes, Vec<u8>, char) = (vec![0xff, 0].into(), vec![0xff, 0], 'ß');
        TupleKeys: BTreeMap<(u8, bool), ()> = [((1, true), ())].into();
        Unordered: HashMap<u8, HashSet<u8>> = (0..9).map(|n| (n, (0..n).collect())).collect();
        Results: [Result<(), Duration>; 2] = [Ok(()), Err(Duration::MAX)];
        Omitted: [Sparse; 2] = [None, Some(2)].map(|y| Sparse { x: 1, y });
        TaggedStruct: Tagged = Tagged { x: 1 };
        Flattened: Flat<Point> = flat(POINT);
        FlattenedJson: Flat<Value> = flat(json!({"a": null}));
        FlattenedEnum: Flat<Bank> = flat(Bank::Close);
        InternalTag: [Internal<Point>; 2] = [Internal::Empty, Internal::Full(POINT)];
        AdjacentTag: [Adjacent<Bank>; 2] = [Adjacent::Empty, Adjacent::Full(Bank::Deposit(1))];
        NoTag: [Untagged<u8, Point>; 2] = [Untagged::First(1), Untagged::Second(POINT)];
        BufferedAddress: Internal<Field<IpAddr>> = buffered([10, 0, 0, 1].into());
        BufferedOptions: Internal<Field<Option<Option<u8>>>> = buffered(Some(None));
        BufferedKeys: Internal<Field<BTreeMap<u8, Bank>>> = buffered([(1, Bank::Close)].into());
    }
    edits {
        ReorderFields: Point = POINT => Swapped = Ok(Swapped { y: 2, x: 1 });
        AddOption: Point = POINT => WithZ<Option<u8>> = Ok(WithZ { x: 1, y: 2, z: None });
        AddDefault: Point = POINT => DefaultZ = Ok(DefaultZ { x: 1, y: 2, z: 0 });
        AddRequired: Point = POINT => WithZ<u8> = Err("missing field `z`");
        RemoveField: Point = POINT => OnlyX = Err(LOSES_Y);
        RemoveNone: WithZ<Option<u8>> = WithZ { x: 1, y: 2, z: None } => Point = Ok(POINT);
        SkipField: Point = POINT => SkipsY = Err(LOSES_Y);
        OmitEmpty: Field<Vec<u8>> = Field { value: vec![] } => Tags = Ok(Tags { value: vec![] });
        RenameOption: Point = POINT => Renamed = Err(LOSES_Y);
        AliasField: Point = POINT => Aliased = Ok(Aliased { x: 1, height: 2 });

        AddVariant: Bank = Bank::Deposit(1) => Charging = Ok(Charging::Deposit(1));
        RenameVariant: Bank = Bank::Withdraw(1) => Paying = Err("unknown variant `Withdraw`");
        AliasVariants: [Bank; 2] = [Bank::Withdraw(1), Bank::Close]
            => [Aliases; 2] = Ok([Aliases::Pay(1), Aliases::End]);
        FillVariant: Bank = Bank::Close => Paying = Err("Close`: invalid type: unit variant");
        CatchVariant: Bank = Bank::Close => Lenient = Err("unknown variant `Close`");

        RemoveFlattened: Flat<Point> = flat(POINT) => Flat<OnlyX> = Err(LOSES_Y);
        AliasFlattened: Flat<Point> = flat(POINT) => Flat<Aliased> = Err(LOSES_Y);
        ReplaceFlattened: Flat<Point> = flat(Point { x: 1, y: 0 }) => Flat<Replaced> = Err(LOSES_Y);
        AddInternal: Internal<Point> = Internal::Full(POINT)
            => Internal<DefaultZ> = Ok(Internal::Full(DefaultZ { x: 1, y: 2, z: 0 }));
        RenameInternal: Internal<Point> = Internal::Full(POINT) => Internal<Renamed> = Err(LOSES_Y);
        CatchInternal: Internal<Point> = Internal::Empty
            => LenientInternal = Err(r#""Empty" would be read as "Other""#);
        RemoveAdjacent: Adjacent<Point> = Adjacent::Full(POINT) => Adjacent<OnlyX> = Err(LOSES_Y);
        ReorderUntagged: Untagged<Point, OnlyX> = Untagged::First(POINT)
            => Untagged<OnlyX, Point> = Err(LOSES_Y);

        WidenInteger: u8 = 200 => i128 = Ok(200);
        NarrowInteger: u16 = 300 => u8 = Err("integer `300`, expected u8");
        DropSign: i8 = -1 => u64 = Err("integer `-1`, expected u64");
        WidenFloat: f32 = 0.5 => f64 = Ok(0.5);
        NarrowFloat: f64 = 0.1 => f32 = Err("0.1 would be read as 0.10000000149");
        IntegerToFloat: u64 = u64::MAX => f64 = Err("18446744073709551615 would be read as");
        FloatToInteger: f64 = 1.5 => u8 = Err("`1.5`, expected u8");
        IntegerToEnum: u8 = 2 => Bank = Err("2, expected an enum");
        TextToBytes: String = "a".into() => Bytes = Err(r#""a" would be read as bytes"#);
        WrapInOption: u8 = 0 => Option<u8> = Ok(Some(0));
        UnwrapOption: Option<u8> = None => u8 = Err("expected u8");
        WrapInNewtype: u8 = 1 => Newtype = Ok(Newtype(1));

        TupleToStruct: (u8, u8) = (1, 2) => Swapped = Err("a list, expected struct");
        StructToTuple: Point = POINT => (u8, u8) = Err("map, expected a tuple");
        ShortenTuple: (u8, u8) = (1, 2) => (u8,) = Err("more elements");
        ListToSet: Vec<u8> = vec![3, 1, 2] => BTreeSet<u8> = Err("a list would be read as a set");
        SortSet: HashSet<u8> = (0..9).collect() => BTreeSet<u8> = Ok((0..9).collect());
        AliasInSet: HashSet<Bank> = [Bank::Withdraw(1), Bank::Close].into()
            => HashSet<Aliases> = Ok([Aliases::Pay(1), Aliases::End].into());
        RemoveInSet: HashSet<Point> = [POINT].into() => HashSet<OnlyX> = Err(r#"would lose "y""#);
        EditKeys: HashMap<Point, u8> = (0..9).map(|x| (Point { x, y: 2 }, x)).collect()
            => HashMap<Swapped, u8> = Ok((0..9).map(|x| (Swapped { y: 2, x }, x)).collect());
    }
}
