package client

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// An import copies topics from another system and preserves their offsets. "zue-client import" uses the methods in this
// file to copy from Kafka. Only administrators may call those that change something.

// BeginImport creates a topic into which records will be copied from another system, such as Kafka. Until
// [Client.FinishImports], only [Client.Import] can write to it. source identifies the original topic, in 1 to 100
// printable ASCII characters without spaces, and is returned by [Topic.ImportSource]. Errors are as for
// [Client.CreateTopics].
func (c *Client) BeginImport(ctx context.Context, name, source string, partitions int, s Settings) error {
	change := api.TopicChange{
		Op:         api.CreateTopic,
		Partitions: clampUint32(partitions),
		Settings:   s.changes(),
		Import:     true,
		Source:     source,
	}
	return c.changeTopics(ctx, opCreateTopics, change, []string{name})
}

// FinishImports turns topics created by [Client.BeginImport] into ordinary, writable topics. Up to [api.MaxTopics] of
// them change at the same instant. It is safe to repeat.
//
// topics maps each name to the [Partition.Number] of the topic's first partition. A topic that has been deleted and
// re-created has a different number, and fails with [ErrUnknownTopic]. Other errors are as for [Client.CreateTopics].
func (c *Client) FinishImports(ctx context.Context, topics map[string]uint32) error {
	return c.sendChanges(ctx, opAlterTopics, importChanges(api.AlterTopic, topics))
}

// AbortImports deletes topics whose import is unfinished. Unlike [Client.DeleteTopics], it refuses ordinary topics.
// topics maps each name to the [Partition.Number] of the topic's first partition, which guards against deleting a
// re-created topic, or to 0 to skip that check.
func (c *Client) AbortImports(ctx context.Context, topics map[string]uint32) error {
	return c.sendChanges(ctx, opDeleteTopics, importChanges(api.DeleteTopic, topics))
}

// importChanges builds the changes that finish (AlterTopic) or abort (DeleteTopic) the import of topics, sorted by
// name. topics maps each name to the cluster-wide id of the topic's first partition, by which the server detects a
// topic that has been deleted and re-created.
func importChanges(op api.TopicOp, topics map[string]uint32) (changes []api.TopicChange) {
	for _, name := range slices.Sorted(maps.Keys(topics)) {
		changes = append(changes, api.TopicChange{Op: op, Name: name, Import: true, First: topics[name]})
	}
	return changes
}

// ImportSource returns the source from which the topic is or was imported, or "". importing reports that the import is
// not finished. It needs only the describe permission.
func (t *Topic) ImportSource(ctx context.Context) (source string, importing bool, err error) {
	found, err := t.find(ctx, withUsage)
	return found.Source, found.Importing, err
}

// Import atomically appends batches to topics created by [Client.BeginImport], preserving the batches' original
// offsets. See [wire.ImportRequest] for the rules and limits. The batches must not be modified until Import returns.
// All errors are [*OpError]s. After [ErrMaybeApplied], check the partitions' end offsets to learn the outcome.
func (c *Client) Import(ctx context.Context, batches ...wire.ImportBatch) error {
	m := wire.ImportRequest{Batches: batches}
	s := errorContext{op: OpAppend}
	if n := len(batches); n == 0 || n > wire.MaxAppendBatches {
		err := fmt.Errorf("%d batches: must be 1 to %d", n, wire.MaxAppendBatches)
		return newOpError(s, c.LeaderAddress(), ErrNotApplied, err)
	}
	r := &request{errorContext: s, responseType: wire.TypeBatchAppendResponse, size: m.Size(), encode: m.AppendTo}
	_, err := doRequest(ctx, c.leaderLink, r, wire.Parse[wire.BatchAppendResponse])
	return err
}
