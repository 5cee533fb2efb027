package client

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// An import copies topics of another system with their offsets. "zue-client import" uses these methods for Kafka. The changes need an
// administrator.

// BeginImport creates a topic that accepts only [Client.Import] until [Client.FinishImports]. source names its original, with 1 to 100
// printable ASCII characters and no space; [Topic.ImportSource] returns it. [Client.CreateTopics] lists the errors.
func (c *Client) BeginImport(ctx context.Context, name, source string, partitions int, s Settings) error {
	change := api.TopicChange{Op: api.CreateTopic, Partitions: clampUint32(partitions), Settings: s.changes(), Import: true, Source: source}
	return c.changeTopics(ctx, OpCreateTopics, change, []string{name})
}

// FinishImports turns imported topics into ordinary ones, up to [api.MaxTopics] at the same instant. It can be repeated.
// topics has the number of each topic's first partition, by name: a topic that was created again has another one, and is refused with
// [ErrUnknownTopic]. [Client.CreateTopics] lists the errors.
func (c *Client) FinishImports(ctx context.Context, topics map[string]uint32) error {
	return c.sendChanges(ctx, OpAlterTopics, importChanges(api.AlterTopic, topics))
}

// AbortImports is like [Client.DeleteTopics], but refuses topics that are not being imported. topics is as for [Client.FinishImports], except
// that the number 0 stands for whichever topic has the name.
func (c *Client) AbortImports(ctx context.Context, topics map[string]uint32) error {
	return c.sendChanges(ctx, OpDeleteTopics, importChanges(api.DeleteTopic, topics))
}

func importChanges(op api.TopicOp, topics map[string]uint32) (changes []api.TopicChange) {
	for _, name := range slices.Sorted(maps.Keys(topics)) {
		changes = append(changes, api.TopicChange{Op: op, Name: name, Import: true, First: topics[name]})
	}
	return changes
}

// ImportSource returns the source from which the topic is or was imported, or "". importing reports that the import is not finished.
// It needs only the right describe.
func (t *Topic) ImportSource(ctx context.Context) (source string, importing bool, err error) {
	found, err := t.find(ctx, true)
	return found.Source, found.Importing, err
}

// Import appends batches with their own offsets, all or none. [wire.ImportRequest] has the rules and the limits. The batches must not
// change until Import returns. All errors are [*OpError]s. After [ErrMaybeApplied], the ends of the partitions show the outcome.
func (c *Client) Import(ctx context.Context, batches ...wire.ImportBatch) error {
	m, s := wire.ImportRequest{Batches: batches}, subject{op: OpAppend}
	if n := len(batches); n == 0 || n > wire.MaxAppendBatches {
		return newOpError(s, c.LeaderAddress(), ErrNotApplied, fmt.Errorf("%d batches: must be 1 to %d", n, wire.MaxAppendBatches))
	}
	r := &request{subject: s, want: wire.TypeBatchAppendResponse, size: m.Size(), encode: m.AppendTo}
	_, err := do(ctx, c.lead, r, wire.Parse[wire.BatchAppendResponse])
	return err
}
