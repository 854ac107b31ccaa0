CREATE TABLE writers (id INTEGER PRIMARY KEY, count INTEGER NOT NULL);

CREATE TABLE notes (
    writer INTEGER NOT NULL REFERENCES writers,
    position INTEGER NOT NULL,
    note TEXT NOT NULL,
    UNIQUE (writer, position)
);
