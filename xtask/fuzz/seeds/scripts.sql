CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, x TEXT COLLATE nocase CHECK (x != 'no'));
INSERT INTO t (x) VALUES ('a'), (x'00ff'), (1.5), (NULL);
CREATE UNIQUE INDEX added ON t (lower(x)) WHERE id > 1;
UPDATE OR REPLACE t SET x = x || id;

CREATE TABLE "u" (k PRIMARY KEY, [v] DEFAULT (date('now')), w AS (abs(k))) WITHOUT ROWID;
CREATE VIEW v AS SELECT k, /* a comment */ count(*) OVER () AS n FROM u;
CREATE TRIGGER g AFTER INSERT ON u BEGIN DELETE FROM u WHERE k = 0; END;
INSERT INTO u (k) VALUES (1) ON CONFLICT DO UPDATE SET v = random();

CREATE VIRTUAL TABLE f USING fts5(x, tokenize = 'porter', prefix = 2);
INSERT INTO f VALUES ('one two');
DELETE FROM f WHERE f MATCH 'thr*';

CREATE TABLE p (x INT PRIMARY KEY, y ANY REFERENCES p ON DELETE CASCADE) STRICT;
ALTER TABLE p ADD COLUMN z TEXT;
ALTER TABLE p RENAME TO q;
DROP TABLE q;

CREATE TABLE s (x);
INSERT INTO s VALUES (printf('%5.2f %s', 1, 'a')), (replace('ab', 'a', 'c')), (randomblob(3));
INSERT INTO s VALUES (strftime('%s', 'now', '+1 day')), ('a' LIKE '%_'), (trim('ab', 'b'));
INSERT INTO s SELECT value FROM json_each('[1, {"a": 2}]') WHERE instr('ab', 'b');
WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 3) INSERT INTO s SELECT i FROM n;
