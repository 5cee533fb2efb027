package broker

import (
	"cmp"
	"context"
	"errors"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// auditStore implements [audit.Store] with the broker's node.
type auditStore struct{ broker *Broker }

// TooLarge implements [audit.Store].
func (s auditStore) TooLarge() bool { return s.broker.AuditTooLarge() }

// DiskFull implements [audit.Store].
func (s auditStore) DiskFull() bool { return s.broker.DiskFull() }

// Error implements [audit.Store].
func (s auditStore) Error(err error) error { return s.broker.Error(err) }

// AuditTooLarge reports whether the audit records of changes take more than a tenth of the disk.
func (b *Broker) AuditTooLarge() bool {
	system := b.System()
	_, stored := system.Stored(wire.AuditTopic)
	_, disk := b.DiskSpace()
	return disk > 0 && int64(stored) > disk/10
}

// forwardAudit is the internal operation with which a follower sends its audit records to the leader.
var forwardAudit = api.Op[audit.Batch, api.None]{Name: "audit.append", OnLeader: true}

func appendForwardedAudit(c *Caller, records audit.Batch) (api.None, error) {
	if err := c.CheckAdministrator(); err != nil {
		return api.None{}, err
	}
	if !wire.IsAuditTopic(records.Topic) {
		return api.None{}, errcode.New(errcode.InvalidRequest, "%q is not an audit topic", records.Topic)
	}
	return api.None{}, auditStore{c.broker}.Append(c.broker.Limits.Aborted, records)
}

// Append commits audit records, if this node is the leader.
func (s auditStore) Append(ctx context.Context, records audit.Batch) error {
	b := s.broker
	// Anyone can cause these records, so they must never be what fills the disk.
	if records.Topic == wire.AccessAuditTopic && (b.DiskTight() || b.DiskFull()) {
		return b.Error(core.ErrDiskFull)
	}
	t, exists := b.Catalog.Lookup(records.Topic)
	if !exists {
		both := []catalog.Change{audit.Creation(wire.AuditTopic), audit.Creation(wire.AccessAuditTopic)}
		refused, err := b.Node.ChangeTopics(ctx, both)
		if t, exists = b.Catalog.Lookup(records.Topic); !exists {
			return b.Error(cmp.Or(err, errors.Join(refused...), catalog.ErrStillLoading))
		}
	}
	to := core.Batch{Partition: t.Partitions[0], Checksum: batch.Checksum(records.Body), Essential: records.Essential}
	a := core.NewAppend([]core.Batch{to}, records.Body)
	if err := b.Node.Append(ctx, &a); err != nil {
		return b.Error(err)
	}
	b.Audit.CountWritten(records)
	return nil
}

// DiskFull reports whether this node leads, and refuses the records of users for lack of space.
func (b *Broker) DiskFull() bool { return errors.Is(b.Node.RefusalOfRecords(), core.ErrDiskFull) }

// Send commits audit records from any node.
func (s auditStore) Send(ctx context.Context, records audit.Batch) error {
	b := s.broker
	err := b.Cluster.CheckLeader()
	if err == nil {
		return s.Append(ctx, records)
	}
	if errcode.Of(err).Leader == "" {
		return err
	}
	return b.Ask(ctx, b.Cluster.Leader(), forwardAudit.Name, records, new(api.None))
}
