-- Times and random numbers, which must be equal on all nodes.
ALTER TABLE writers ADD COLUMN token BLOB;
UPDATE writers SET token = randomblob(16);

CREATE TABLE audit (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    at TEXT DEFAULT CURRENT_TIMESTAMP,
    nonce INTEGER DEFAULT (random()),
    writer INTEGER
);

CREATE TRIGGER audited AFTER UPDATE ON writers BEGIN
    INSERT INTO audit (writer) VALUES (new.id);
    DELETE FROM audit WHERE id <= last_insert_rowid() - 100;
END;
