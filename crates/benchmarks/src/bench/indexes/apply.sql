/* Applies the table `changes`, in which the body of a deleted key is `null`. */
DELETE FROM emails WHERE key IN (SELECT key FROM changes);
DELETE FROM tags WHERE key IN (SELECT key FROM changes);
DELETE FROM scores WHERE key IN (SELECT key FROM changes);
DELETE FROM statuses WHERE key IN (SELECT key FROM changes);

/* The scalars of all documents. No array has more than four elements. */
CREATE TEMP TABLE scalars AS SELECT
    changes.key AS key,
    replace(replace(replace(replace(node.fullkey, '[0]', ''), '[1]', ''), '[2]', ''), '[3]', '') AS path,
    CASE WHEN node.type IN ('true', 'false') THEN node.type ELSE CAST(node.atom AS TEXT) END AS string,
    CASE WHEN node.type IN ('integer', 'real') THEN node.atom
        WHEN node.type = 'text' AND json_valid(node.atom) AND node.atom GLOB '[0-9]*' THEN node.atom + 0 END AS number
    FROM changes, json_tree(changes.body) AS node
    WHERE node.atom IS NOT NULL AND node.fullkey != '$.notes';
CREATE INDEX by_path ON scalars (path, key);

INSERT INTO emails SELECT string, key FROM scalars WHERE path = '$.email';
INSERT INTO tags SELECT string, key FROM scalars WHERE path = '$.tags';
INSERT INTO scores SELECT number, key FROM scalars WHERE path = '$.score' AND number IS NOT NULL;
INSERT INTO statuses SELECT status.string, total.number, status.key FROM scalars AS status
    LEFT JOIN scalars AS total ON total.path = '$.price.total' AND total.key = status.key AND total.number IS NOT NULL
    WHERE status.path = '$.status';
