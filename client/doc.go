// Package client is the Go client of Zue, a durable, replicated log.
//
// A [Client] appends records and reads them by offset. A record has a key and a value; each may be null:
//
//	c, err := client.Dial(ctx, []string{"10.0.0.1:9000", "10.0.0.2:9000"}, client.Options{})
//	offset, err := c.Append(ctx, nil, []byte("value"))
//	record, err := c.Read(ctx, offset)
//
// All methods of a Client may be called concurrently; concurrent requests share writes to the network. To transfer many
// records:
//
//   - a [Producer] gathers records into batches and keeps several in flight;
//   - [Partition.AppendBatch] appends an encoded batch, all or nothing, and [Partition.AppendBatchAt] appends it only
//     if the partition ends at a given offset;
//   - a [Tail] reads from an offset on, and waits at the end for new records;
//   - [Partition.Fetch] returns many records in one response.
//
// # Topics
//
// A server has any number of topics. A topic has one or more partitions, and each [Partition] has its own offsets. A
// Client is itself a partition: the first one of the topic "default". For other topics, create them once, and look them
// up:
//
//	err := c.CreateTopics(ctx, 4, "orders") // with 4 partitions
//	orders, err := c.Topic(ctx, "orders")
//	partition, offset, err := orders.Append(ctx, []byte("customer-17"), []byte("a book"))
//	record, err := partition.Read(ctx, offset)
//
// [Topic.Append] chooses the partition by the key, as Kafka's clients do. So the records of a key are in one partition,
// and in order. [Topic.Producer] and [Topic.Tail] transfer the records of all partitions. [Client.AppendAtomic] appends
// to several partitions, all or nothing; an [AtomicProducer] pipelines and retries such appends. [Client.TailInOrder] reads
// several topics in the order in which their records were appended, and [Client.Log] returns the whole log.
//
// [Client.AlterTopics] changes how long records are kept, and [Partition.Trim] removes the first records of a
// partition. A tail that has not read records in time goes on after them: see [TailOptions.Skipped].
//
// # Transactions
//
// Kafka's clients can append in transactions. This client reads only committed records: the offsets of aborted records
// are missing. While a transaction is open, a partition ends for readers before the transaction's first record, and so
// does the whole log. [Partition.ReadIndex] returns this end. Tails and fetches get later records, also this client's
// own, when the transaction ends. [Usage.Withheld] counts the offsets from this end on. At these offsets,
// [Partition.Read] returns only records that belong to no transaction.
//
// # Clusters
//
// Give the client the address of any node, or of several, in case one is down at the start. If you give only one
// address, the client soon learns the others. If you give several, it keeps to your list.
//
// The client reads from the first node in the list that it can connect to, and appends through the leader. It finds the
// leader by itself, and follows when the leader changes.
//
// A follower may get a record a little later than the leader. If the follower lacks a record that this client has
// appended, or that is below an offset returned by [Partition.ReadIndex], the client reads it from the leader.
//
// [Client.Status] describes the cluster, [Client.Transfer], [Client.Remove] and [Client.AddNode] change it, and
// [Client.HashAt] compares the logs of its nodes.
//
// # Retries
//
// When a connection is lost, the client connects to the next address, with growing pauses. It retries reads until the
// context ends. It retries an append only if the record was surely not appended: see [Partition.Append]. A producer
// with [ProducerOptions.Idempotent] retries all appends, and the servers drop duplicates.
//
// When a leader dies, its appends in flight fail with [ErrMaybeApplied]. Later appends wait for the next leader, and
// are appended about 100 ms after the election.
//
// A leader that is cut off from the network closes no connection. After 1 s without a response, the client asks other
// nodes whether there is a new leader, and if so, connects to it. Otherwise it keeps the connection, because the leader
// may only be slow. With the servers' default settings, the next append is acknowledged 1 to 2 s after the failure.
// Other connections, such as a [Tail]'s, are closed when their node has been unreachable for 8 s. On systems other than
// Linux, this can take up to [Options.StallTimeout].
//
// # Errors of appends
//
// The error of an append always says which of two cases applies:
//
//   - errors.Is(err, [ErrNotApplied]): the records are not in the log. You can append them again.
//   - errors.Is(err, [ErrMaybeApplied]): the records may be in the log. The response was lost, or the server itself does
//     not know. Appending them again may duplicate them.
//
// If the server refused the request, errors.As finds its *wire.Error. If errors.Is(err, [ErrElsewhere]), another server
// may accept it; [OpError.Leader] names that server, if it is known.
package client

// Version is the version of the client and of the command zue-client.
const Version = "0.2.0"
