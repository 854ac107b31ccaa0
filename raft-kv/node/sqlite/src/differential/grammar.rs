//! Expands the rules of `grammar.txt` to SQL that mostly fits the present schema.
//!
//! A rule is a name, and a line for each alternative: its weight, and its text. In a text, `$name`
//! is another rule or a [symbol](Expansion::symbol), and `$scope:name` expands that in another
//! [scope](Expansion::enter).

use std::collections::BTreeMap;

use fastrand::Rng;

use crate::command::{BoundStatement, Value};

/// Deeper rules take their first alternative, so that each expansion ends.
const DEPTH_MAX: u32 = 9;
/// Begins the further lines of an alternative.
const CONTINUATION: &str = "\n       ";

/// The rules, with the weights of one run.
pub(super) struct Grammar(BTreeMap<String, Vec<Alternative>>);

struct Alternative {
    weight: u32,
    text: String,
}

/// Its name starts with `t`, with `v` for a view, or with `f` for FTS5.
pub(super) struct Table {
    pub(super) name: String,
    pub(super) columns: Vec<String>,
    /// Without `id` and generated columns.
    pub(super) writable_columns: Vec<String>,
}

/// What the SQL may refer to.
#[derive(Clone, Copy)]
struct Scope<'a> {
    table: &'a Table,
    /// What comes before the name of a column. None where there is no row.
    row_prefix: Option<&'static str>,
    is_pure: bool,
    has_parameters: bool,
    depth: u32,
}

struct Expansion<'a> {
    grammar: &'a Grammar,
    tables: &'a [Table],
    /// The table that `new` selects. It is also the fallback if no table is of the wanted kind.
    new_table: &'a Table,
    random: &'a mut Rng,
    sql: String,
    params: Vec<Value>,
}

impl Grammar {
    /// Each run omits some alternatives and favours others, so that rare ones meet each other.
    pub(super) fn new(random: &mut Rng) -> Self {
        let source = include_str!("grammar.txt")
            .replace('\r', "")
            .replace(CONTINUATION, "");
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        let mut name = "";

        for line in source.lines() {
            if line.starts_with(' ') {
                let (weight, text) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
                let rule = rules.entry(name.to_owned()).or_default();
                let factor = random.choice([0, 1, 1, 1, 1, 3]).unwrap();
                let factor = if rule.is_empty() { 1 } else { factor };
                rule.push(Alternative {
                    weight: weight.parse::<u32>().unwrap() * factor,
                    text: text.to_owned(),
                });
            } else if let Some(next) = line.strip_suffix(':') {
                name = next;
            }
        }
        Self(rules)
    }

    pub(super) fn expand(&self, text: &str, tables: &[Table], random: &mut Rng) -> BoundStatement {
        let columns = Vec::from(["a", "b", "c"].map(String::from));
        let new_table = Table {
            name: format!("t{}", random.u8(..5)),
            writable_columns: columns.clone(),
            columns,
        };
        let mut expansion = Expansion {
            grammar: self,
            tables,
            new_table: &new_table,
            random,
            sql: String::new(),
            params: Vec::new(),
        };

        let scope = Scope {
            table: expansion.random_table('t'),
            row_prefix: Some(""),
            is_pure: false,
            has_parameters: true,
            depth: 0,
        };
        expansion.expand_text(text, scope);
        BoundStatement {
            sql: expansion.sql,
            params: expansion.params,
            expected_rows: None,
        }
    }
}

impl<'a> Expansion<'a> {
    fn expand_text(&mut self, mut text: &str, scope: Scope<'a>) {
        while let Some((before, after)) = text.split_once('$') {
            self.sql += before;
            text = after.trim_start_matches(|letter| matches!(letter, 'a'..='z' | '_' | ':'));
            let name = after.strip_suffix(text).unwrap();

            match name.split_once(':') {
                // Now and then, an index gets what it must not have.
                Some(("unless_pure", _)) if scope.is_pure && self.random.u8(..10) > 0 => {
                    self.symbol("column", scope);
                }
                Some(("unless_pure", name)) => self.symbol(name, scope),
                Some((inner, name)) => {
                    let scope = self.enter(inner, scope);
                    self.symbol(name, scope);
                }
                None => self.symbol(name, scope),
            }
        }
        self.sql += text;
    }

    fn enter(&mut self, name: &str, mut scope: Scope<'a>) -> Scope<'a> {
        match name {
            "other" => {
                scope.table = self.random_table('t');
                scope.row_prefix = Some("");
            }
            "view" => scope.table = self.random_table('v'),
            "fts" => scope.table = self.random_table('f'),
            "new" => scope.table = self.new_table,
            "rowless" => scope.row_prefix = None,
            "inserted" => scope.row_prefix = Some("new."),
            "deleted" => scope.row_prefix = Some("old."),
            "pure" => scope.is_pure = true,
            "stored" => scope.has_parameters = false,
            _ => panic!("there is no scope {name}"),
        }
        scope
    }

    fn symbol(&mut self, name: &str, scope: Scope<'a>) {
        let table = scope.table;
        match name {
            // A path in JSON.
            "" => self.sql += "$",
            "digit" => self.sql += &self.random.u8(..6).to_string(),
            "small" => self.sql += &self.random.u8(..16).to_string(),
            "table" => self.sql += &table.name,
            "column" => match scope.row_prefix {
                Some(row) => {
                    self.sql += row;
                    self.push_random_column(&table.columns);
                }
                None => self.expand_rule("literal", scope),
            },
            "writable" => self.push_random_column(&table.writable_columns),
            "columns" => self.sql += &table.writable_columns.join(", "),
            "values" => self.expand_text(
                &vec!["$value"; table.writable_columns.len()].join(", "),
                scope,
            ),
            "parameter" if scope.has_parameters => {
                self.sql += "?";
                self.params.push(random_parameter(self.random));
            }
            "parameter" => self.expand_rule("literal", scope),
            _ => self.expand_rule(name, scope),
        }
    }

    fn expand_rule(&mut self, name: &str, mut scope: Scope<'a>) {
        let Some(rule) = self.grammar.0.get(name) else {
            panic!("there is no rule {name}");
        };
        scope.depth += 1;
        if scope.depth > DEPTH_MAX {
            return self.expand_text(&rule[0].text, scope);
        }

        let total: u32 = rule.iter().map(|alternative| alternative.weight).sum();
        let mut point = self.random.u32(..total);
        for Alternative { weight, text } in rule {
            if point < *weight {
                return self.expand_text(text, scope);
            }
            point -= weight;
        }
    }

    fn random_table(&mut self, kind: char) -> &'a Table {
        let tables = Vec::from_iter(
            self.tables
                .iter()
                .filter(|table| table.name.starts_with(kind)),
        );
        self.random.choice(tables).unwrap_or(self.new_table)
    }

    fn push_random_column(&mut self, columns: &[String]) {
        self.sql += self.random.choice(columns).map_or("id", String::as_str);
    }
}

pub(super) fn random_parameter(random: &mut Rng) -> Value {
    const TEXTS: [&str; 7] = ["red", "Red fox ", "%e_", "7", "now", "a\0b", "{\"k\":2}"];

    match random.u8(..100) {
        0..45 => Value::Integer(random.i64(0..16)),
        45..75 => Value::Text(random.choice(TEXTS).unwrap().into()),
        75..85 => Value::Null,
        85..92 => Value::Real(random.f64() * 10.0),
        92..94 => Value::Integer(random.i64(..)),
        94..96 => Value::Real(f64::from_bits(random.u64(..))),
        96 => Value::Blob(random.u32(..).to_le_bytes().to_vec().into()),
        97 => Value::Text(b"not UTF-8: \xe9"[..].into()),
        _ => Value::Text("long text ".repeat(random.usize(..600)).into()),
    }
}
