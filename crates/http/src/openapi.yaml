openapi: 3.1.0
info:
  title: Gramme
  summary: A leaderless, replicated key-value store
  description: >
    Any node accepts any request. A read returns a causal context in X-Gramme-Context. A write with that context
    supersedes the versions that were read, and a write without a context is stored as a sibling. Send
    `Accept: application/json` to receive siblings as JSON. See docs/http-api.md for details.
  version: VERSION
  license: { name: MIT OR Apache-2.0, identifier: MIT OR Apache-2.0 }
servers: [{ url: / }]
security: [{}, { token: [] }, { password: [] }]
tags:
  - { name: objects, description: Read and write keys }
  - { name: buckets, description: Key listings and bucket properties }
  - { name: indexes, description: Declare and query secondary indexes }
  - { name: cluster, description: "Cluster status, layout, users and backups" }
  - { name: node, description: Health checks and metrics of the queried node }

paths:
  /buckets/{bucket}/keys/{key}:
    parameters: [{ $ref: "#/components/parameters/bucket" }, { $ref: "#/components/parameters/key" }]
    get: &get
      operationId: getValue
      tags: [objects]
      summary: Read a key
      parameters: &reading
        - { $ref: "#/components/parameters/timeout" }
        - { $ref: "#/components/parameters/r" }
        - { $ref: "#/components/parameters/pr" }
        - { $ref: "#/components/parameters/sloppy" }
        - { name: r_zones, in: query, schema: { type: integer, minimum: 0, maximum: 255 } }
        - { name: vtag, in: query, description: Return only the sibling with this tag, schema: { type: string } }
        - { $ref: "#/components/parameters/wait" }
        - &known { name: If-None-Match, in: header, description: The ETag of the state that the client has, schema: { type: string } }
        - { name: X-Gramme-Session, in: header, description: A context from an earlier response. The read reflects at least the writes that it covers, schema: { type: string, minLength: 1 } }
      responses:
        "200":
          description: "The value, with its stored content type and headers"
          headers: &context { X-Gramme-Context: { description: The causal context to send with the next write of this key, schema: { type: string } } }
          content: &value { application/octet-stream: &bytes { schema: { type: string, format: binary } }, "*/*": {} }
        "300":
          description: "The siblings, in the format selected by Accept. The text format lists only their tags"
          headers: *context
          content: &siblings
            { application/json: { schema: { $ref: "#/components/schemas/Siblings" } }, multipart/mixed: {}, text/plain: {} }
        "304": { description: Not modified. The conditional headers match the current version }
        "404": { $ref: "#/components/responses/error" }
        default: { $ref: "#/components/responses/error" }
    put: &put
      operationId: putValue
      tags: [objects]
      summary: "Write a key, or change its expiry"
      parameters: &writing
        - { $ref: "#/components/parameters/timeout" }
        - { $ref: "#/components/parameters/w" }
        - { $ref: "#/components/parameters/pw" }
        - { $ref: "#/components/parameters/dw" }
        - { $ref: "#/components/parameters/sloppy" }
        - { name: w_zones, in: query, schema: { type: integer, minimum: 0, maximum: 255 } }
        - { name: returnbody, in: query, schema: { type: boolean } }
        - { name: touch, in: query, description: Change only the expiry, schema: { type: boolean } }
        - { name: X-Gramme-Context, in: header, description: The causal context from an earlier response. The write supersedes the versions that it covers, schema: { type: string, minLength: 1 } }
        - name: X-Gramme-Expires
          in: header
          description: "The expiry as seconds from now, a time such as 2030-01-31T12:00:00Z, or never"
          schema: { type: string, minLength: 1 }
      requestBody: { description: "The value, of any content type", content: { application/octet-stream: *bytes } }
      responses: &written
        "200": { description: The value or siblings that a read would return after the write, headers: *context, content: *value }
        "204": { description: The write is stored, headers: *context }
        "300": { description: The value or siblings that a read would return after the write, headers: *context, content: *siblings }
        "409": { $ref: "#/components/responses/error" }
        default: { $ref: "#/components/responses/error" }
    post: { <<: *put, operationId: postValue }
    delete: &delete
      operationId: deleteValue
      tags: [objects]
      summary: "Delete the versions that the context covers, or without a context, the versions that a read finds"
      parameters: *writing
      responses:
        "204": { description: The key is deleted. Concurrent writes are kept }
        default: { $ref: "#/components/responses/error" }
  /buckets/{bucket}/keys:
    parameters: [{ $ref: "#/components/parameters/bucket" }]
    get: &keys
      operationId: listKeys
      tags: [buckets]
      summary: List the keys of a bucket. This scans all data in the cluster
      parameters:
        - { name: keys, in: query, required: true, schema: { enum: ["true", stream, any] } }
        - { name: prefix, in: query, schema: { type: string } }
        - { $ref: "#/components/parameters/timeout" }
      responses:
        "200":
          description: The keys that have a value
          content: { application/json: { schema: { $ref: "#/components/schemas/Keys" } } }
        default: { $ref: "#/components/responses/error" }
    post: &post
      operationId: createValue
      tags: [objects]
      summary: Write a value under a server-generated key
      parameters: *writing
      requestBody: { description: "The value, of any content type", content: { application/octet-stream: *bytes } }
      responses:
        "201": { description: The value is stored. The Location header contains the new key, headers: { Location: { schema: { type: string } } } }
        default: { $ref: "#/components/responses/error" }
  /buckets:
    get: &buckets
      operationId: listBuckets
      tags: [buckets]
      summary: List the buckets that have keys. This scans all data in the cluster
      parameters:
        - { name: buckets, in: query, required: true, schema: { enum: ["true"] } }
        - { $ref: "#/components/parameters/timeout" }
      responses:
        "200":
          description: The bucket names
          content: { application/json: { schema: { $ref: "#/components/schemas/Buckets" } } }
        default: { $ref: "#/components/responses/error" }
  /buckets/{bucket}/props:
    parameters: [{ $ref: "#/components/parameters/bucket" }]
    get: &properties
      operationId: getProperties
      tags: [buckets]
      summary: Get the properties of a bucket or bucket type
      responses:
        "200":
          description: All properties
          content: { application/json: { schema: { $ref: "#/components/schemas/Properties" } } }
        default: { $ref: "#/components/responses/error" }
    put: &set
      operationId: setProperties
      tags: [buckets]
      summary: Set the given properties and leave the rest unchanged
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/Properties" } } }
      responses: &done
        "204": { description: Every node has stored the change }
        default: { $ref: "#/components/responses/error" }
    delete: &reset { operationId: resetProperties, tags: [buckets], summary: Reset all properties to their defaults, responses: *done }
  /types/{type}/props:
    parameters: [{ $ref: "#/components/parameters/type" }]
    get: { <<: *properties, operationId: getTypeProperties }
    put: { <<: *set, operationId: setTypeProperties }
    delete: { <<: *reset, operationId: resetTypeProperties }
  /types/grouped/buckets/{bucket}/keys:
    parameters: [{ $ref: "#/components/parameters/bucket" }]
    get:
      operationId: queryRange
      tags: [objects]
      summary: "Read a range of keys in a key group, in order and with their values"
      parameters:
        - &group { name: prefix, in: query, required: true, description: The key group name followed by / and an optional key prefix, schema: { type: string } }
        - { name: reverse, in: query, schema: { type: boolean } }
        - { name: limit, in: query, schema: { type: integer, minimum: 1, maximum: 1000, default: 100 } }
        - { name: after, in: query, description: The value of the next field in the previous page, schema: { type: string } }
        - { $ref: "#/components/parameters/r" }
        - { $ref: "#/components/parameters/timeout" }
        - { $ref: "#/components/parameters/wait" }
        - *known
      responses:
        "200":
          description: One page of keys with their values
          headers: { ETag: { description: "A hash of the page's keys, their ETags and next", schema: { type: string } } }
          content: { application/json: { schema: { $ref: "#/components/schemas/Page" } } }
        "304": { description: Not modified. If-None-Match matches the page }
        default: { $ref: "#/components/responses/error" }
    post: { operationId: appendToGroup, <<: *post, summary: "Append a value to a key group under a generated, time-ordered key", parameters: [*group] }
  /types/redis/buckets/{bucket}/keys/{key}:
    parameters: [{ $ref: "#/components/parameters/bucket" }, { $ref: "#/components/parameters/key" }]
    post: &operations
      operationId: runOperations
      tags: [objects]
      summary: "Update a CRDT counter, hash, set or sorted set"
      parameters: *writing
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/Operations" } } } }
      responses:
        "200": { description: "The result of each operation, keyed by operation name", content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/error" }
  /types/strict/buckets/{bucket}/keys/{key}:
    description: >-
      All operations on a strict key are linearizable, so conditions are binding. The `ETag` is a fencing token: 48
      hexadecimal digits that grow with every change. The parameters r, pr, w, pw, dw, sloppy, r_zones and w_zones are
      rejected. GET, PUT and DELETE are the same as for the other types.
    parameters: [{ $ref: "#/components/parameters/bucket" }, { $ref: "#/components/parameters/key" }]
    post: { <<: *operations, operationId: runStrictOperations, summary: "Update a strict counter, hash, set or sorted set" }
  /types/{type}/buckets/{bucket}/keys/{key}:
    parameters:
      - { $ref: "#/components/parameters/type" }
      - { $ref: "#/components/parameters/bucket" }
      - { $ref: "#/components/parameters/key" }
      - { $ref: "#/components/parameters/hidden" }
    get: { <<: *get, operationId: getValueInType }
    put: { <<: *put, operationId: putValueInType }
    post: { <<: *put, operationId: postValueInType }
    delete: { <<: *delete, operationId: deleteValueInType }
  /types/{type}/buckets/{bucket}/keys:
    parameters: [{ $ref: "#/components/parameters/type" }, { $ref: "#/components/parameters/bucket" }]
    get: { <<: *keys, operationId: listKeysInType }
    post: { <<: *post, operationId: createValueInType }
  /types/{type}/buckets/{bucket}/props:
    parameters: [{ $ref: "#/components/parameters/type" }, { $ref: "#/components/parameters/bucket" }]
    get: { <<: *properties, operationId: getPropertiesInType }
    put: { <<: *set, operationId: setPropertiesInType }
    delete: { <<: *reset, operationId: resetPropertiesInType }
  /types/{type}/buckets:
    parameters: [{ $ref: "#/components/parameters/type" }]
    get: { <<: *buckets, operationId: listBucketsInType }

  /buckets/{bucket}/indexes:
    parameters: [{ $ref: "#/components/parameters/bucket" }]
    get: &indexes
      operationId: listIndexes
      tags: [indexes]
      summary: List the secondary indexes of a bucket
      responses:
        "200":
          description: The definition and state of each index
          content: { application/json: { schema: { $ref: "#/components/schemas/Indexes" } } }
        default: { $ref: "#/components/responses/error" }
  /buckets/{bucket}/indexes/{name}:
    parameters: [{ $ref: "#/components/parameters/bucket" }, { $ref: "#/components/parameters/index" }]
    get: &index
      operationId: getIndex
      tags: [indexes]
      summary: Get the definition and state of an index
      responses:
        "200": &indexInfo
          description: The index, with the progress of each member
          content: { application/json: { schema: { $ref: "#/components/schemas/Index" } } }
        default: { $ref: "#/components/responses/error" }
    put: &createIndex
      operationId: createIndex
      tags: [indexes]
      summary: Declare an index, without waiting for its build
      description: Fails with 400 bad-index, or with 409 index-exists if the index exists with another definition
      parameters: [{ $ref: "#/components/parameters/timeout" }]
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/IndexDefinition" } } }
      responses:
        "200": *indexInfo
        default: { $ref: "#/components/responses/error" }
    delete: &dropIndex
      operationId: dropIndex
      tags: [indexes]
      summary: Drop an index
      parameters: [{ $ref: "#/components/parameters/timeout" }]
      responses:
        "204": { description: The index is dropped }
        default: { $ref: "#/components/responses/error" }
  /buckets/{bucket}/indexes/{name}/keys:
    parameters: [{ $ref: "#/components/parameters/bucket" }, { $ref: "#/components/parameters/index" }]
    get: &queryIndex
      operationId: queryIndex
      tags: [indexes]
      summary: Find keys by the indexed fields of their values
      description: >-
        The parameters gt, gte, lt, lte and starts_with apply to the first field without eq. Fails like a read, or with
        400 bad-query, 400 stale-cursor, 404 unknown-index or 503 index-building.
      parameters:
        - name: eq
          in: query
          description: The value of the first field and, if repeated, of the second
          schema: { type: array, maxItems: 2, items: { type: string } }
        - { name: gt, in: query, schema: { type: string } }
        - { name: gte, in: query, schema: { type: string } }
        - { name: lt, in: query, schema: { type: string } }
        - { name: lte, in: query, schema: { type: string } }
        - { name: starts_with, in: query, schema: { type: string } }
        - { name: group, in: query, description: The key group of a per-group index, schema: { type: string } }
        - { name: skipped, in: query, description: List the keys that are not indexed completely, schema: { type: boolean } }
        - { name: values, in: query, description: Whether items include their values, schema: { type: boolean } }
        - { name: reverse, in: query, schema: { type: boolean } }
        - { name: limit, in: query, schema: { type: integer, minimum: 1, maximum: 1000, default: 100 } }
        - { name: after, in: query, description: The value of the next field in the previous page, schema: { type: string } }
        - { $ref: "#/components/parameters/timeout" }
      responses:
        "200":
          description: One page of items, ordered by term and then by key
          content: { application/json: { schema: { $ref: "#/components/schemas/IndexPage" } } }
        default: { $ref: "#/components/responses/error" }
  /types/{type}/buckets/{bucket}/indexes:
    parameters: [{ $ref: "#/components/parameters/type" }, { $ref: "#/components/parameters/bucket" }]
    get: { <<: *indexes, operationId: listIndexesInType }
  /types/{type}/buckets/{bucket}/indexes/{name}:
    parameters: &typedIndex
      - { $ref: "#/components/parameters/type" }
      - { $ref: "#/components/parameters/bucket" }
      - { $ref: "#/components/parameters/index" }
    get: { <<: *index, operationId: getIndexInType }
    put: { <<: *createIndex, operationId: createIndexInType }
    delete: { <<: *dropIndex, operationId: dropIndexInType }
  /types/{type}/buckets/{bucket}/indexes/{name}/keys:
    parameters: *typedIndex
    get: { <<: *queryIndex, operationId: queryIndexInType }
  /admin/indexes:
    get: { <<: *indexes, operationId: listAllIndexes, summary: List the indexes of all buckets that the user may read }

  /admin/status:
    get:
      operationId: getStatus
      tags: [cluster]
      summary: "Get the health of the cluster and the status of each node, as seen by this node"
      responses:
        "200":
          description: The cluster status
          content: { application/json: { schema: { $ref: "#/components/schemas/Status" } } }
        default: { $ref: "#/components/responses/error" }
  /admin/ring:
    get:
      operationId: getRing
      tags: [cluster]
      summary: List the members and the number of partitions that each owns
      responses:
        "200":
          description: The current layout
          content: { application/json: { schema: { $ref: "#/components/schemas/Ring" } } }
        default: { $ref: "#/components/responses/error" }
  /admin/explain/{bucket}/{key}:
    parameters: [{ $ref: "#/components/parameters/bucket" }, { $ref: "#/components/parameters/key" }]
    get: &explain
      operationId: explain
      tags: [cluster]
      summary: Show the versions of a key on each replica
      responses:
        "200":
          description: The key's preference list, with the versions that each node holds
          content: { application/json: { schema: { $ref: "#/components/schemas/ExplainResult" } } }
        default: { $ref: "#/components/responses/error" }
  /admin/explain/types/{type}/{bucket}/{key}:
    parameters:
      - { $ref: "#/components/parameters/type" }
      - { $ref: "#/components/parameters/bucket" }
      - { $ref: "#/components/parameters/key" }
      - { $ref: "#/components/parameters/hidden" }
    get: { <<: *explain, operationId: explainInType }
  /admin/plan:
    get:
      operationId: getPlan
      tags: [cluster]
      summary: Get the layout changes staged on this node and their effects
      responses: &plan
        "200":
          description: The plan and its effects
          content: { application/json: { schema: { $ref: "#/components/schemas/Plan" } } }
        default: { $ref: "#/components/responses/error" }
    post:
      operationId: stageChanges
      tags: [cluster]
      summary: Stage layout changes
      requestBody: &changes
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [changes]
              properties: { changes: { type: array, items: { $ref: "#/components/schemas/Change" } } }
      responses: *plan
    delete: { operationId: abortPlan, tags: [cluster], summary: Discard the staged plan, responses: *plan }
  /admin/plan/commit:
    post:
      operationId: commitPlan
      tags: [cluster]
      summary: Commit the staged plan by a majority vote of the members
      # The JSON content type is required to prevent cross-site request forgery.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                id: { type: string, description: "The ID of the reviewed plan. The request fails with plan-changed unless that plan is staged on this node. If omitted, any staged plan is committed" }
      responses: *plan
  /admin/plan/preview:
    post: { operationId: previewChanges, tags: [cluster], summary: Get the effects of layout changes without staging them, requestBody: *changes, responses: *plan }
  /admin/plan/apply:
    post:
      operationId: applyChanges
      tags: [cluster]
      summary: Commit layout changes without staging them
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [layout, changes]
              properties:
                layout:
                  type: object
                  description: The layout from /admin/ring. The request fails if it is no longer current
                  required: [generation, version]
                  properties: { generation: { type: integer }, version: { type: integer } }
                changes: { type: array, items: { $ref: "#/components/schemas/Change" } }
      responses: *plan
  /admin/plan/unsafe-recover:
    post:
      operationId: unsafeRecover
      tags: [cluster]
      summary: Remove permanently lost members when no majority remains
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [lost]
              properties:
                lost: { type: array, items: { $ref: "#/components/schemas/NodeId" } }
                accept_data_loss: { type: boolean, default: false, description: "If false, nothing is changed and the response only estimates the data loss" }
      responses:
        "200": { description: "The estimated data loss, or the applied plan if accept_data_loss is true", content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/error" }
  /admin/transfers:
    get:
      operationId: getTransfers
      tags: [cluster]
      summary: Get the progress of partition transfers
      responses: &transfers
        "200":
          description: The progress of each node
          content: { application/json: { schema: { $ref: "#/components/schemas/Transfers" } } }
        default: { $ref: "#/components/responses/error" }
    post:
      operationId: pauseTransfers
      tags: [cluster]
      summary: Pause or resume partition transfers
      requestBody:
        required: true
        content:
          application/json: { schema: { type: object, required: [paused], properties: { paused: { type: boolean } } } }
      responses: *transfers
    delete: { operationId: cancelTransfers, tags: [cluster], summary: Cancel unfinished transfers and return their partitions to the old owners, responses: *plan }
  /admin/transfers/limit:
    put:
      operationId: setTransferLimit
      tags: [cluster]
      summary: Set every node's rate limit for transfers, recovery and other background work
      requestBody:
        required: true
        content:
          application/json:
            schema: { type: object, required: [mib_per_sec], properties: { mib_per_sec: { type: integer, minimum: 1, maximum: 16384 } } }
      responses: &transferLimit
        "204": { description: Every node has stored the change }
        default: { $ref: "#/components/responses/error" }
    delete: { operationId: resetTransferLimit, tags: [cluster], summary: Return every node to its configured rate limit, responses: *transferLimit }
  /admin/users:
    get:
      operationId: listUsers
      tags: [cluster]
      summary: List the users
      responses:
        "200":
          description: The users with their roles and buckets
          content: { application/json: { schema: { $ref: "#/components/schemas/Users" } } }
        default: { $ref: "#/components/responses/error" }
  /admin/users/{name}:
    parameters: [{ name: name, in: path, required: true, schema: { type: string, minLength: 1, maxLength: 64 } }]
    put:
      operationId: addUser
      tags: [cluster]
      summary: "Add a user, or replace an existing user's secret and permissions"
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/NewUser" } } }
      responses: *done
    patch:
      operationId: setPermissions
      tags: [cluster]
      summary: "Replace a user's permissions, and keep its secrets"
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/Permissions" } } }
      responses: *done
    delete: { operationId: removeUser, tags: [cluster], summary: Remove a user, responses: *done }
  /admin/accept-data-loss:
    get:
      operationId: getRecoveryStatus
      tags: [node]
      summary: List the partitions that are not quorum-eligible because this node has lost data
      responses: &recovery
        "200":
          description: The recovering partitions and the nodes that may have their missing data
          content: { application/json: { schema: { $ref: "#/components/schemas/RecoveryStatus" } } }
        default: { $ref: "#/components/responses/error" }
    post:
      operationId: acceptDataLoss
      tags: [node]
      summary: Accept the data loss and make the recovering partitions quorum-eligible again
      # The JSON content type is required to prevent cross-site request forgery.
      requestBody: { required: true, content: { application/json: { schema: { type: object, maxProperties: 0 } } } }
      responses: *recovery
  /admin/erase:
    parameters:
      - { name: node, in: query, description: The ID of a member. Can be repeated. The default is all members, schema: { type: string } }
    get:
      operationId: getErasure
      tags: [cluster]
      summary: Show the last erasure of deleted values on each member
      responses: &erasure
        "200":
          description: The stage of each member's erasure
          content: { application/json: { schema: { $ref: "#/components/schemas/Erasure" } } }
        default: { $ref: "#/components/responses/error" }
    post:
      operationId: startErasure
      tags: [cluster]
      summary: Start to erase deleted, overwritten and expired values from the members' files
      # The JSON content type is required to prevent cross-site request forgery.
      requestBody: { required: true, content: { application/json: { schema: { type: object, maxProperties: 0 } } } }
      responses: *erasure
  /admin/backup/properties:
    get:
      operationId: getBackupProperties
      tags: [cluster]
      summary: Export the property overrides of all buckets and bucket types
      responses:
        "200": { description: The path and request body that restore each set of overrides, content: { application/json: { schema: { type: array, items: { type: object } } } } }
        default: { $ref: "#/components/responses/error" }
  /admin/backup/users:
    get:
      operationId: getBackupUsers
      tags: [cluster]
      summary: Export the users with the hashes of their secrets
      responses:
        "200":
          description: The name of each user and the request body that restores it
          content: { application/json: { schema: { type: object, additionalProperties: { $ref: "#/components/schemas/NewUser" } } } }
        default: { $ref: "#/components/responses/error" }
  /admin/backup/last:
    put:
      operationId: recordBackup
      tags: [cluster]
      summary: Record the start time of a complete backup
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [started_at_ms]
              properties:
                started_at_ms: { type: integer, minimum: 0, description: Unix time in milliseconds }
                location: { type: string, description: The location to monitor separately. It needs cluster version 2 }
      responses:
        "204": { description: This node has stored this time or a later one }
        default: { $ref: "#/components/responses/error" }
    delete:
      operationId: forgetBackup
      tags: [cluster]
      summary: Forget the last backups
      parameters:
        - { name: location, in: query, description: The only location to forget, schema: { type: string } }
      responses: *done
  /admin/backup/max-age:
    put:
      operationId: setBackupMaxAge
      tags: [cluster]
      summary: Set the age from which the last backup is overdue
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [seconds]
              properties:
                seconds: { type: integer, minimum: 1 }
                location: { type: string, description: The only location to which the age applies }
      responses: *done
  /admin/backup/start:
    get:
      operationId: startBackup
      tags: [cluster]
      summary: "Wait until the owners have all acknowledged writes, for backups"
      parameters:
        - { name: partial, in: query, description: Whether the earliest time is used if the clocks disagree and a member is unreachable, schema: { type: boolean } }
      responses:
        "200": { description: "The start time, and the members that still hold writes for others", content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/error" }
  /admin/backup/digests:
    get:
      operationId: getBackupDigests
      tags: [cluster]
      summary: "Get the Merkle leaf digests of a partition, for backups"
      parameters: &partition
        - { name: partition, in: query, required: true, description: The partition number in hexadecimal, schema: { type: string, pattern: "^[0-9a-f]+$" } }
        - name: partition_count
          in: query
          required: true
          description: The number of partitions in hexadecimal
          schema: { type: string, pattern: "^[0-9a-f]+$" }
        - { name: partial, in: query, description: Whether a response from one owner is sufficient instead of a quorum, schema: { type: boolean } }
        - { name: skip_degraded, in: query, description: Whether to respond without degraded owners if the others are sufficient. Implied by `partial`, schema: { type: boolean } }
      responses:
        "200": { description: The digest of each non-empty Merkle leaf, content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/error" }
  /admin/backup/objects:
    get:
      operationId: getBackupObjects
      tags: [cluster]
      summary: "Export the rows of a partition, for backups"
      parameters:
        - { name: partition, in: query, required: true, schema: &hexadecimal { type: string, pattern: "^[0-9a-f]+$" } }
        - { name: partition_count, in: query, required: true, description: The number of partitions in hexadecimal, schema: *hexadecimal }
        - { name: first, in: query, description: The first key hash of the range, schema: *hexadecimal }
        - { name: last, in: query, description: The last key hash of the range, schema: *hexadecimal }
        - { name: after, in: query, description: "The X-Gramme-Next-After header of the previous page, if that page ended among the keys with the first hash", schema: { type: string } }
        - { name: partial, in: query, description: Whether a response from one owner is sufficient instead of a quorum, schema: { type: boolean } }
        - { name: skip_degraded, in: query, description: Whether to respond without degraded owners if the others are sufficient. Implied by `partial`, schema: { type: boolean } }
        - { name: nearest, in: query, description: Whether to read only the nearest owner. The caller must check the rows against their leaves' digests, schema: { type: boolean } }
      responses:
        "200": { description: Rows in the backup format, content: { application/octet-stream: *bytes } }
        default: { $ref: "#/components/responses/error" }
    post:
      operationId: restoreObjects
      tags: [cluster]
      summary: Restore rows from a backup
      parameters:
        - { name: existing, in: query, description: What to do with a key that has another value, schema: { enum: [skip, replace, keep-both] } }
        - { name: delivered_at, in: query, description: "The start time from /admin/backup/start. With it, all nodes must be reachable", schema: *hexadecimal }
        - { name: dry_run, in: query, description: Whether to count the keys without writing them, schema: { type: boolean } }
      requestBody: { required: true, content: { application/octet-stream: *bytes } }
      responses:
        "200": { description: "The number of keys with each outcome, and the rejected keys", content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/error" }

  /admin/auth/challenge/{nonce}:
    get:
      operationId: authChallenge
      tags: [node]
      summary: Authenticate the node to a local admin command
      security: []
      parameters: [{ name: nonce, in: path, required: true, schema: { type: string } }]
      responses:
        "200":
          description: "The node's nonce, from which the admin credential is derived, and a MAC over both nonces"
          content: { application/json: { schema: { type: object } } }
        default: { $ref: "#/components/responses/error" }

  /livez:
    get:
      operationId: isLive
      tags: [node]
      summary: Check that the process is running
      security: []
      responses: &text
        "200": { description: The check passed, content: { text/plain: {} } }
        default: { $ref: "#/components/responses/error" }
  /readyz:
    get:
      operationId: isReady
      tags: [node]
      summary: Check that this node is a good place to send requests
      security: []
      parameters:
        - { name: max_lag, in: query, description: Also fail if this site may lack older writes of another site, schema: { type: string, examples: [10s] } }
      responses: *text
  /ping:
    get: { operationId: ping, tags: [node], summary: Return OK, security: [], responses: *text }
  /metrics:
    get:
      operationId: getMetrics
      tags: [node]
      summary: Get metrics for Prometheus
      responses:
        "200": { description: The metrics in the Prometheus or OpenMetrics text format, content: { application/openmetrics-text: {}, text/plain: {} } }
        default: { $ref: "#/components/responses/error" }
  /stats:
    get:
      operationId: getStats
      tags: [node]
      summary: Get the node's counters and gauges as JSON
      responses:
        "200": { description: The metric values by name, content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/error" }
  /console.css:
    get: { operationId: getConsoleStyle, tags: [node], summary: Get the web console's stylesheet, security: [], responses: { "200": { description: The stylesheet, content: { text/css: {} } } } }
  /console.js:
    get:
      operationId: getConsoleScript
      tags: [node]
      summary: Get the web console's script
      security: []
      responses: { "200": { description: The script, content: { text/javascript: {} } } }
  /console/data:
    get:
      operationId: getConsoleData
      tags: [node]
      summary: Get the web console's data page
      responses: &page
        "200": { description: The page or a downloaded value, content: { text/html: {}, application/octet-stream: {} } }
        default: { description: An error, content: { text/html: {}, application/json: {}, text/plain: {} } }
  /console/nodes:
    get: { operationId: getConsoleNodes, tags: [node], summary: Get the web console's nodes page, responses: *page }
  /console/slow-requests:
    get: { operationId: getConsoleSlowRequests, tags: [node], summary: Get the web console's slow log, responses: *page }
  /console/users:
    get: { operationId: getConsoleUsers, tags: [node], summary: Get the web console's users page, responses: *page }
  /console/plan:
    post:
      operationId: decideConsolePlan
      tags: [cluster]
      summary: Commit or discard the plan that the web console has shown. Other clients use /admin/plan
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [plan, decision]
              properties: { plan: { type: string }, decision: { enum: [commit, discard] }, confirmation: { type: string } }
      responses: *plan
  /openapi.yaml:
    get:
      operationId: getOpenapi
      tags: [node]
      summary: Get this OpenAPI description
      security: []
      responses: { "200": { description: The description in YAML, content: { application/yaml: {}, text/yaml: {} } } }
  /:
    get:
      operationId: getResources
      tags: [node]
      summary: Get the web console (HTML) or a list of resources (JSON)
      responses:
        "200": { description: The web console or the list of resources, content: { application/json: { schema: { type: object } }, text/html: {} } }
        default:
          description: An error
          content: { application/json: { schema: { $ref: "#/components/schemas/Error" } }, text/html: {}, text/plain: {} }

components:
  securitySchemes:
    token: { type: http, scheme: bearer, description: A user's secret as a bearer token }
    password: { type: http, scheme: basic, description: A user's secret as the password. The user name is ignored }
  parameters:
    bucket: { name: bucket, in: path, required: true, description: "1 to 1,024 bytes, percent-encoded", schema: { type: string, minLength: 1 } }
    key: { name: key, in: path, required: true, description: "1 to 1,024 bytes, percent-encoded", schema: { type: string, minLength: 1 } }
    type: { name: type, in: path, required: true, schema: { enum: [default, lww, redis, grouped, strict] } }
    index: { name: name, in: path, required: true, schema: { type: string, pattern: "^[A-Za-z0-9_-]{1,64}$" } }
    timeout: { name: timeout, in: query, description: The request timeout in milliseconds, schema: { type: integer, minimum: 1, maximum: 600000, default: 5000 } }
    wait: { name: wait, in: query, description: "The time in milliseconds for which the read waits while If-None-Match matches or, without that header, while there is no value", schema: { type: integer, minimum: 0, maximum: 300000, default: 0 } }
    hidden: { name: hidden, in: query, description: Whether to use the plain key that a Redis database's strict_keys hide, schema: { type: boolean } }
    sloppy: { name: sloppy, in: query, description: Whether fallback nodes may replace unreachable owners in the quorum, schema: { type: boolean } }
    r: { name: r, in: query, description: The number of replicas that must respond to a read, schema: { $ref: "#/components/schemas/Quorum" } }
    pr: { name: pr, in: query, description: The number of responding replicas that must be owners (primaries), schema: { $ref: "#/components/schemas/Threshold" } }
    w: { name: w, in: query, description: The number of replicas that must acknowledge a write, schema: { $ref: "#/components/schemas/Quorum" } }
    pw: { name: pw, in: query, description: The number of acknowledging replicas that must be owners (primaries), schema: { $ref: "#/components/schemas/Threshold" } }
    dw: { name: dw, in: query, description: The number of replicas that must sync the write to disk, schema: { $ref: "#/components/schemas/Threshold" } }
  responses:
    error:
      description: "An error, including whether anything was changed"
      content:
        application/json: { schema: { $ref: "#/components/schemas/Error" } }
        text/plain: {}
  schemas:
    Error:
      type: object
      required: [error, message, detail]
      properties:
        error: { type: string, description: "A stable error code, such as not-found" }
        message: { type: string, description: A human-readable description }
        detail: { type: object }
    Quorum: { anyOf: [{ type: integer, minimum: 1 }, { enum: [one, quorum, all, default] }] }
    Threshold: { anyOf: [{ type: integer, minimum: 0 }, { enum: [one, quorum, all, default] }] }
    NodeId: { type: string, pattern: "^[0-9a-f]{16}$" }
    MemberState: { enum: [alive, suspect, down] }
    Sibling:
      type: object
      properties: &sibling
        value: { type: string }
        value_base64: { type: string, description: "The base64-encoded value, used instead of value if it is not text" }
        content_type: { type: string }
        content_encoding: { type: string }
    Siblings:
      type: object
      required: [context, siblings]
      properties: &versions
        context: { type: string }
        siblings: { type: array, items: { $ref: "#/components/schemas/Sibling" } }
    Item:
      type: object
      description: A key with its value, or with siblings
      required: [key, context]
      properties: { <<: [*sibling, *versions], key: { type: string } }
    Page:
      type: object
      required: [items]
      properties: { items: { type: array, items: { $ref: "#/components/schemas/Item" } }, next: { type: string } }
    IndexDefinition:
      type: object
      required: [fields]
      additionalProperties: false
      properties:
        fields: { type: array, minItems: 1, maxItems: 2, items: { $ref: "#/components/schemas/IndexField" } }
        prefix: { type: string, description: The start of the names of the covered keys }
        per_group: { type: boolean, description: Whether each key group is indexed separately. Only for the type grouped }
    IndexField:
      type: object
      required: [name]
      additionalProperties: false
      properties:
        name: { type: string, minLength: 1, description: "A dotted path in a JSON object, or the name of a field of a hash" }
        type: { enum: [string, number], description: The default is string }
    Indexes:
      type: object
      required: [indexes]
      properties: { indexes: { type: array, items: { $ref: "#/components/schemas/Index" } } }
    Index:
      type: object
      required: [bucket_type, bucket, name, definition, state, skipped, nodes]
      properties:
        bucket_type: { type: string }
        bucket: { type: string, description: Percent-encoded if it is not text or contains % }
        name: { type: string }
        definition: { $ref: "#/components/schemas/IndexDefinition" }
        state: { enum: [ready, building, unavailable], description: Queries fail unless the index is ready }
        skipped: { type: integer, description: The estimated number of keys with a value that is not indexed completely }
        nodes: { type: array, items: { $ref: "#/components/schemas/IndexNode" } }
    IndexNode:
      type: object
      required: [id, name, state, percent, rows, bytes]
      properties:
        id: { $ref: "#/components/schemas/NodeId" }
        name: { type: string }
        state: { $ref: "#/components/schemas/BuildState" }
        percent: { type: integer, description: The share of its data that the member has indexed }
        rows: { type: integer, description: The estimated number of index rows }
        bytes: { type: integer, description: The estimated total length of the rows }
    BuildState:
      description: A build is paused if the member is low on disk space, and stalled if the member cannot read some of its data
      enum: [ready, building, paused, stalled, unknown]
    IndexItem:
      type: object
      description: A key with one of its terms. With values=true, it also has a context, and a value or siblings
      required: [key, term]
      properties:
        <<: [*sibling, *versions]
        key: { type: string, description: Percent-encoded if it is not text or contains % }
        term:
          type: array
          description: The value of each indexed field. The second can be null. Empty for a skipped key
          items: { anyOf: [{ type: string }, { type: number }, { type: "null" }] }
    IndexPage:
      type: object
      required: [items]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/IndexItem" } }
        next: { type: string, description: "The cursor of the next page. A page can be empty, so only its absence marks the end" }
    Operations:
      type: object
      properties:
        increment: { type: integer }
        set: { type: object, additionalProperties: { type: string } }
        increment_fields: { type: object, additionalProperties: { type: integer } }
        unset: &names { type: array, items: { type: string } }
        add: *names
        remove: *names
        set_scores: &scores { type: object, additionalProperties: { description: "A number, or the string inf or -inf" } }
        increment_scores: *scores
        remove_scores: *names
        base64: { type: boolean, description: Whether all names and values are base64-encoded }
    Keys: { type: object, required: [keys], properties: { keys: { type: array, items: { type: string } } } }
    Buckets: { type: object, required: [buckets], properties: { buckets: { type: array, items: { type: string } } } }
    Properties:
      type: object
      required: [props]
      properties:
        props:
          type: object
          properties:
            r: { $ref: "#/components/schemas/Quorum" }
            w: { $ref: "#/components/schemas/Quorum" }
            pr: { $ref: "#/components/schemas/Threshold" }
            pw: { $ref: "#/components/schemas/Threshold" }
            allow_mult: { type: boolean }
            durability: { enum: [fsync, one-of-n, buffered] }
            max_siblings: { type: integer, minimum: 1 }
            sloppy: { type: boolean }
            ttl: { type: integer, minimum: 0, description: "The default time to live of new values in seconds, or 0 for no expiry" }
            read_only: { type: boolean }
            coordinator: { type: string, enum: [cluster, site, zone, any] }
            zones: { type: integer, minimum: 0, description: "The number of sites that must acknowledge a write, or of zones if there are no sites" }
            read_all: { type: boolean }
            ordering: { type: string, enum: [serial, relaxed] }
            strict_keys: { type: string, description: "The glob patterns of a Redis database's linearizable keys, separated by spaces" }
    Status:
      type: object
      required: [healthy, ready, checks, cluster, n, r, w, partitions, layout_version, cluster_version, nodes, unassigned_nodes]
      properties:
        healthy: { type: boolean, description: Whether any one node can be stopped or lose its disk without losing acknowledged writes }
        ready: { type: boolean }
        checks: { type: array, description: "The health checks, most urgent first", items: { $ref: "#/components/schemas/HealthCheck" } }
        cluster: { type: string }
        n: { type: integer }
        wanted_n: { type: integer, description: The N that the operator has set. It exceeds n while too few members remain }
        partitions: { type: integer }
        layout_version: { type: integer }
        cluster_version: { type: integer, description: The version that selects the formats that nodes send and store }
        last_backup: &backup
          type: [object, "null"]
          description: The last complete backup
          properties:
            started_at_ms: { type: integer, description: Unix time in milliseconds }
            age_s: { type: [integer, "null"], description: Null if the backup is dated in the future }
        backup_max_age_s: { type: integer, description: The age from which the last backup is overdue }
        backup_locations:
          type: array
          description: The locations that are monitored separately
          items: { type: object, properties: { location: { type: string }, last_backup: *backup, max_age_s: { type: integer } } }
        nodes: { type: array, items: { $ref: "#/components/schemas/Node" } }
        sites: { type: array, items: { $ref: "#/components/schemas/SiteStatus" } }
    SiteStatus:
      type: object
      required: [layout, is_local, up, received]
      properties:
        layout: { $ref: "#/components/schemas/Site" }
        is_local: { type: boolean, description: Whether the responding node is at this site }
        up: { type: integer, description: The number of members that are alive }
        received:
          type: [object, "null"]
          description: The writes that the responding node's site has of this one, or null if it receives none
          properties:
            until_ms: { type: [integer, "null"], description: "Unix time in milliseconds before which no write is missing, or null if it is unknown" }
            lag_ms: { type: [integer, "null"], description: The age of that time }
            left_out: { type: array, description: The failed members whose writes the others have delivered, items: { $ref: "#/components/schemas/NodeId" } }
    Site:
      type: object
      required: [name, members, replicas, serves_strict_keys, can_change_layout]
      properties:
        name: { type: string }
        members: { type: integer }
        replicas: { type: integer, description: The lowest number of replicas that a key has at the site }
        serves_strict_keys: { type: boolean, description: Whether the site has a majority of every key's replicas }
        can_change_layout: { type: boolean, description: Whether the site has a majority of the members }
    HealthCheck:
      type: object
      required: [severity, code, message]
      properties:
        severity: { enum: [error, warning, info], description: The cluster is unhealthy if any check is an error }
        message: { type: string, description: A description for operators that can change between releases }
        code:
          description: A stable identifier, described in docs/troubleshooting.md. Later releases can add codes
          enum:
            - identity-conflict
            - split-brain
            - rescue-mode
            - quorum-unavailable
            - quorum-exceeds-replicas
            - redis-port-closed
            - certificate-expired
            - no-majority
            - node-down
            - nodes-ineligible
            - partitions-recovering
            - repair-pending
            - disk-low
            - disk-full
            - clock-skew
            - node-unresponsive
            - node-degraded
            - no-redundancy
            - single-replica-partitions
            - not-safe-to-stop
            - link-down
            - site-behind
            - too-few-replicas
            - certificate-expiring
            - disk-filling-up
            - clock-offset
            - secret-expiring
            - secret-expired
            - shared-secret
            - gc-falling-behind
            - large-collection
            - backup-overdue
            - index-build-blocked
            - low-replication-factor
            - large-key-group
            - duplicate-node-name
            - mixed-versions
            - upgrade-pending
            - transfers-in-progress
            - transfers-paused
            - receiving-data
            - index-building
            - node-unassigned
            - unassigned-node-down
            - gc-blocked
            - background-throttled
            - scrub-in-progress
            - hints-pending
            - anti-entropy-in-progress
    Node:
      type: object
      required: [id, name, http, version, state, quorum_eligible, disk_pressure, keys, bytes, partitions]
      properties:
        id: { $ref: "#/components/schemas/NodeId" }
        name: { type: string }
        http: { type: string }
        redis: { type: string, description: "The URL of a member's Redis port, if it has one" }
        version: { type: string }
        supported_version: { type: [integer, "null"], description: The highest cluster version that a member supports }
        state: { $ref: "#/components/schemas/MemberState" }
        quorum_eligible: { type: [boolean, "null"] }
        keys: { type: [integer, "null"] }
        bytes: { type: [integer, "null"] }
        partitions: { type: [integer, "null"] }
        coordinator_share: { type: number, description: The fraction of the keys that a member coordinates }
        disk_pressure: { enum: [normal, low, full, null] }
        disk_free_bytes: { type: [integer, "null"] }
        pending_repair: { enum: [checking, unreadable, needs-space, needs-restart, failed, null] }
        repair_shortfall_bytes: { type: integer }
        degraded:
          enum: [disk-writes, disk-reads, network, null]
          description: The reason that a member is much slower than its peers, or null if it is not
        replication_lag_ms:
          type: [integer, "null"]
          description: The age of the responding node's oldest write that a member may lack, or null if it is unknown
        unreachable: { type: array, description: The members that a member has not reached for ten seconds, items: { $ref: "#/components/schemas/NodeId" } }
        site: { type: string }
        zone: { type: string }
        receiving: { $ref: "#/components/schemas/Receiving" }
        index_builds: { $ref: "#/components/schemas/IndexBuilds" }
    IndexBuilds:
      type: [object, "null"]
      description: The unfinished index builds of a member, or null if it has none or did not respond
      properties:
        count: { type: integer }
        percent: { type: integer, description: The progress of the build that is furthest behind }
        state: { $ref: "#/components/schemas/BuildState" }
        in_use: { type: boolean, description: Whether other members already answer queries on one of these indexes }
    Receiving:
      type: [object, "null"]
      description: The progress of a node's recovery and inbound transfers, or null if it has none or did not respond
      properties:
        bytes_per_second: { type: integer }
        remaining_bytes: { type: [integer, "null"], description: An estimate of the missing data }
        remaining_s: { type: [integer, "null"], description: "An estimate in seconds, or null without progress or while paused" }
    Ring:
      type: object
      required: [generation, version, n, partitions, partitions_transferring, members, unassigned_nodes, removed]
      properties:
        members:
          type: array
          items:
            type: object
            required: [id, zone, weight, addresses, partitions, leaving]
            properties: { id: { $ref: "#/components/schemas/NodeId" }, weight: { type: integer }, site: { type: string }, zone: { type: string } }
        sites: { type: object, description: The replicas of each site, additionalProperties: { type: integer } }
    ExplainResult:
      type: object
      required: [type, bucket, key, partition, preference_list, in_sync]
      properties:
        in_sync: { type: [boolean, "null"] }
        coordinator: { type: [string, "null"], description: The ID of the owner that coordinates the key }
        preference_list:
          type: array
          items:
            type: object
            required: [node, replica_index, state, versions, ineligible_reason, error]
            properties:
              node: { $ref: "#/components/schemas/NodeId" }
              replica_index: { type: [integer, "null"], description: "The replica index of an owner, or null for a fallback" }
              state: { $ref: "#/components/schemas/MemberState" }
    Change: { oneOf: [{ const: split }, { const: upgrade }, { $ref: "#/components/schemas/PlanChange" }] }
    PlanChange:
      type: object
      minProperties: 1
      maxProperties: 1
      additionalProperties: false
      properties:
        add:
          type: object
          required: [node]
          properties: { node: { $ref: "#/components/schemas/NodeId" }, site: { type: string }, zone: { type: string }, weight: { type: integer } }
        remove: { $ref: "#/components/schemas/OneNode" }
        force_remove: { $ref: "#/components/schemas/OneNode" }
        replace:
          type: object
          required: [old, new]
          properties: { old: { $ref: "#/components/schemas/NodeId" }, new: { $ref: "#/components/schemas/NodeId" } }
        revoke_client: { type: object, required: [client], properties: { client: { type: string } } }
        set_weight:
          type: object
          required: [node, weight]
          properties: { node: { $ref: "#/components/schemas/NodeId" }, weight: { type: integer, minimum: 0 } }
        set_zone:
          type: object
          required: [node, zone]
          properties: { node: { $ref: "#/components/schemas/NodeId" }, zone: { type: string } }
        set_site:
          type: object
          required: [node, site]
          properties: { node: { $ref: "#/components/schemas/NodeId" }, site: { type: string } }
        set_sites:
          type: object
          required: [replicas]
          properties: { replicas: { type: object, description: The replicas of each site, additionalProperties: { type: integer, minimum: 0 } } }
        set_replicas: { type: object, required: [n], properties: { n: { type: integer, minimum: 1 } } }
    OneNode: { type: object, required: [node], properties: { node: { $ref: "#/components/schemas/NodeId" } } }
    Plan:
      type: object
      required: [id, changes, nodes, n, partition_count, cluster_version, partitions_moved, replicas_moved, estimated_bytes]
      properties:
        id: { type: string, description: Identifies the changes and their outcome. Pass it to /admin/plan/commit }
        changes: { type: array, items: { type: string } }
        force_removed: { type: array, items: { $ref: "#/components/schemas/NodeId" } }
        nodes:
          type: array
          items: { type: object, required: [id, state, zone, weight, before, after] }
        cluster_version: { type: object, required: [before, after], properties: { before: { type: integer }, after: { type: integer } } }
        sites: { type: array, items: { $ref: "#/components/schemas/Site" } }
        guarantee_changes: { type: array, description: What a conversion to sites changes for each bucket, items: { type: string } }
        replicas_moved: { type: integer }
        estimated_bytes: { type: integer }
    Transfers:
      type: object
      required: [layout, write_both_read_old, write_both_read_new, paused, under_replicated, nodes]
      properties:
        write_both_read_old: { type: integer }
        write_both_read_new: { type: integer }
        paused: { type: boolean }
        limit_mib_per_sec: { type: [integer, "null"], description: "The rate limit of every node, or null if each uses its configured limit" }
        nodes:
          type: array
          items:
            type: object
            required: [id, state, inbound, inbound_complete, pending_handoff]
            properties: { receiving: { $ref: "#/components/schemas/Receiving" } }
    Users:
      type: object
      required: [auth_enabled, users]
      properties:
        auth_enabled: { type: boolean, description: Whether every client must authenticate }
        users: { type: array, items: { type: object, required: [name, role, buckets, expires_at] } }
    NewUser:
      type: object
      required: [role, secret_hash]
      properties:
        role: { enum: [monitor, read, write, backup, admin] }
        secret_hash: { type: string, pattern: "^[0-9a-f]{64}$", description: The BLAKE3 hash of the user's secret }
        buckets: { type: array, items: { type: string } }
        expires_at: { type: integer, description: "Unix time in seconds, or 0 if the secret never expires" }
        keep_old_until: { type: integer, description: "Unix time in seconds until which the existing secret stays valid too" }
    Permissions:
      type: object
      required: [role, buckets]
      properties:
        role: { enum: [monitor, read, write, backup, admin] }
        buckets: { type: array, items: { type: string }, description: An empty list allows all buckets }
    Erasure:
      type: object
      required: [nodes]
      properties:
        nodes:
          type: array
          items:
            type: object
            required: [id, name, stage, percent, problems]
            properties:
              id: { type: string }
              name: { type: string }
              stage: { type: string, enum: [idle, catching-up, rewriting-keys, rewriting-files, done, failed, unreachable] }
              percent: { type: integer, description: The progress within the stage }
              problems: { type: array, items: { type: string }, description: The reasons that deleted values may remain }
    RecoveryStatus:
      type: object
      required: [partitions, groups, users_lost]
      properties:
        partitions: { type: integer }
        groups: { type: array, items: { type: object, required: [partitions, keys, unsynced_owners, hint_holders] } }
        users_lost: { type: boolean }
