/* SQLite extracts the terms itself, so the comparison shares no logic with Gramme. Each index is a table with one row per
   value, because a path can lead through arrays. NUMERIC stores 5.0 as 5. */
CREATE TABLE emails (email TEXT, key TEXT);
CREATE TABLE tags (tag TEXT, key TEXT);
CREATE TABLE scores (score NUMERIC, key TEXT);
CREATE TABLE statuses (status TEXT, total NUMERIC, key TEXT);
CREATE INDEX by_email ON emails (substr(email, 1, 256), key);
CREATE INDEX by_tag ON tags (substr(tag, 1, 256), key);
CREATE INDEX by_score ON scores (score, key);
CREATE INDEX by_status ON statuses (substr(status, 1, 256), total, key);
