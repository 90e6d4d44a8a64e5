/* Applies the table `changes`, in which the body of a deleted key is `null`. */
DELETE FROM documents WHERE key IN (SELECT key FROM changes);
DELETE FROM tags WHERE key IN (SELECT key FROM changes);
INSERT INTO documents (key, body) SELECT key, body FROM changes WHERE body != 'null';
INSERT OR IGNORE INTO tags (key, tag)
    SELECT changes.key, CASE element.type WHEN 'text' THEN element.atom ELSE element.type END
    FROM changes, json_each(changes.body, '$.tags') AS element
    WHERE json_type(changes.body, '$.tags') != 'object' AND element.type IN ('text', 'true', 'false');
