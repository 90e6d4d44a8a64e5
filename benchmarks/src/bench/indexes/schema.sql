/* SQLite extracts the terms itself, so the comparison shares no logic with Gramme. NUMERIC stores 5.0 as 5. */
CREATE TABLE documents (
    key TEXT PRIMARY KEY,
    body TEXT,
    email TEXT AS (CASE json_type(body, '$.email')
        WHEN 'text' THEN json_extract(body, '$.email') WHEN 'true' THEN 'true' WHEN 'false' THEN 'false' END) STORED,
    status TEXT AS (CASE json_type(body, '$.status')
        WHEN 'text' THEN json_extract(body, '$.status') WHEN 'true' THEN 'true' WHEN 'false' THEN 'false' END) STORED,
    total NUMERIC AS (CASE WHEN json_type(body, '$.price.total') IN ('integer', 'real')
        THEN json_extract(body, '$.price.total') END) STORED,
    score NUMERIC AS (CASE WHEN json_type(body, '$.score') IN ('integer', 'real')
        THEN json_extract(body, '$.score') END) STORED
);
CREATE INDEX by_email ON documents (email, key);
CREATE INDEX by_status ON documents (status, total, key);
CREATE INDEX by_score ON documents (score, key);

/* An index in SQLite has one entry per row, so the elements of arrays need their own table. */
CREATE TABLE tags (tag TEXT, key TEXT, PRIMARY KEY (tag, key)) WITHOUT ROWID;
