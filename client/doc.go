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
// A server has any number of topics. A topic has one or more partitions, and each [Partition] has its own offsets. The
// calls above use partition 0 of the topic "default", which a Client embeds. To use another topic, create it once and
// then look it up:
//
//	err := c.CreateTopics(ctx, 4, "orders") // with 4 partitions
//	orders, err := c.Topic(ctx, "orders")
//	partition, offset, err := orders.Append(ctx, []byte("customer-17"), []byte("a book"))
//	record, err := partition.Read(ctx, offset)
//
// [Topic.Append] chooses the partition by the key, as Kafka's clients do, so records with the same key stay in order.
// [Topic.Producer] and [Topic.Tail] write and read all partitions of a topic.
//
// Unlike Kafka, Zue stores all partitions in a single log. [Client.AppendAtomic] can therefore append to several
// partitions atomically, and an [AtomicProducer] pipelines and retries such appends. [Client.TailInOrder] reads several
// topics in the order in which their records were appended, and [Client.Log] gives access to the whole log.
//
// [Topic.Schedule] stores records that the cluster appends at a later time, unless [Topic.CancelScheduled] cancels them.
//
// [Client.AlterTopics] changes how long records are kept, and [Partition.Trim] removes the oldest records of a
// partition. If records are removed before a Tail has read them, it skips them: see [TailOptions.Skipped].
//
// # Transactions
//
// Only Kafka's clients can write transactions. This client reads like a read_committed consumer: it skips aborted
// records, and stops at the last stable offset, which is the first record of the oldest open transaction. That applies
// both to a partition and to the whole log. Tails and fetches receive later records, including this client's own, only
// when the transaction ends.
//
// [Partition.EndOffset] returns the last stable offset, and [Usage.Withheld] counts the offsets from there on. At those
// offsets, [Partition.Read] returns only records that are not part of a transaction.
//
// # Clusters
//
// Give the client the address of any node, or of several in case one is down when your program starts. Soon after
// connecting, the client discovers the other nodes and adds them to the end of your list.
//
// The client reads from the first node in the list that it can connect to, and appends through the leader. It finds the
// leader by itself, and follows when the leader changes.
//
// A follower may receive a record a little later than the leader. If it does not yet have a record that this client
// appended, or one below an offset returned by [Partition.EndOffset], the client reads that record from the leader.
//
// [Client.Status] describes the cluster, [Client.Transfer], [Client.Remove] and [Client.AddNode] change it, and
// [Client.HashAt] compares the logs of its nodes.
//
// # Retries
//
// When a connection is lost, the client connects to the next address, with increasing backoff. It retries reads until
// the context is done. It retries an append only if the record was definitely not appended: see [Partition.Append]. A
// producer with [ProducerOptions.Idempotent] retries all appends, and the servers drop duplicates.
//
// When a leader dies, its appends in flight fail with [ErrMaybeApplied]. Later appends wait for the next leader, and
// are appended about 100 ms after the election.
//
// A leader that is cut off from the network cannot close its connections. After 1 s without a response, the client
// therefore asks other nodes whether there is a new leader, and if so, connects to it. Otherwise it keeps the
// connection, because the leader may only be slow. With the servers' default settings, the next append is acknowledged
// 1 to 2 s after the failure.
// Other connections, such as a [Tail]'s, are closed when their node has been unreachable for 8 s. On systems other than
// Linux, this can take up to [Options.StallTimeout].
//
// # Append errors
//
// The error of an append always says which of two cases applies:
//
//   - errors.Is(err, [ErrNotApplied]): the records are not in the log. You can append them again.
//   - errors.Is(err, [ErrMaybeApplied]): the records may be in the log. The response was lost, or the server itself
//     does not know. Appending them again may duplicate them.
//
// If the server refused the request, errors.As finds its *wire.Error. If errors.Is(err, [ErrElsewhere]), another server
// may accept it; [OpError.Leader] names that server, if it is known.
package client

// Version is the version of the client and of the command zue-client.
const Version = "0.10.0-dev"
