package direct

import (
	"context"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// A node reports unreadable bundles at most once per reportInterval, and spends at most reportTimeout on a report.
	reportInterval = time.Second
	reportTimeout  = 10 * time.Second
)

// reportUnreadable is the internal operation with which a node tells the leader the stubs at which its reads have
// failed.
var reportUnreadable = api.Op[[]batch.Stub, api.None]{Name: "bundles.unreadable", OnLeader: true}

// reportUnreadable passes stubs from the channel to the leader, until the server stops. It ignores errors, such as that
// of an older leader which does not know the operation, because a reader that retries causes another report.
func (s *Service) reportUnreadable(unreadable <-chan batch.Stub) {
	for limit.Sleep(s.broker.Limits.Stopping, reportInterval) == nil {
		var stubs []batch.Stub
		for range len(unreadable) {
			if stub := <-unreadable; !slices.Contains(stubs, stub) {
				stubs = append(stubs, stub)
			}
		}
		if len(stubs) == 0 {
			continue
		}
		if s.node.Term() != 0 {
			s.checkUnreadable(stubs)
		} else {
			_ = s.broker.Ask(s.broker.Limits.Stopping, s.cluster.Leader(), reportUnreadable.Name, stubs, new(api.None))
		}
	}
}

// serveUnreadable serves reportUnreadable on the leader.
func (s *Service) serveUnreadable(c *broker.Caller, stubs []batch.Stub) (api.None, error) {
	if err := c.CheckAdministrator(); err != nil {
		return api.None{}, err
	}
	s.checkUnreadable(stubs)
	return api.None{}, nil
}

func (s *Service) checkUnreadable(stubs []batch.Stub) {
	ctx, cancel := context.WithTimeout(s.broker.Limits.Stopping, reportTimeout)
	defer cancel()
	s.node.ReportUnreadable(ctx, stubs)
}

// acceptLoss lists the records of a direct topic that no bucket has and, unless it is a dry run, gives them up.
func (s *Service) acceptLoss(c *broker.Caller, in api.LossAcceptance) (result api.LostRecords, err error) {
	b := s.broker
	number, err := c.ResolveOnLeader(api.PermissionDelete, new(broker.Named(in.Topic, 0)))
	if err != nil {
		return result, err
	}
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return result, err
	}
	defer leave()
	ctx, cancel := c.Meter.Watch(s.broker.Limits.Stopping)
	defer cancel()
	var events []audit.Event
	if !in.DryRun {
		events = audit.Events("loss accepted", "topic", in.Topic, "records", in.Records)
	}
	var loss *repository.Loss
	err = c.Audited(audit.Ordinary, events, func() (err error) {
		if _, direct := b.Catalog.Objects().DirectTopicOf(number); !direct {
			return errcode.New(errcode.ChangeRefused, "topic %q is not a direct topic", in.Topic)
		}
		topic, _ := b.Catalog.TopicOf(number) // it has no partitions if it has just been deleted
		loss, err = s.node.AcceptLoss(ctx,
			upload.LossRequest{Topic: topic, ReadAll: in.ReadAll, DryRun: in.DryRun, Records: in.Records})
		if err != nil && c.Leads() {
			return errcode.New(errcode.ChangeRefused, "%v", err)
		}
		return b.Error(err)
	})
	if !in.DryRun {
		b.LogChange(c.Requester(), err, "loss accepted", "topic", in.Topic, "records", in.Records)
	}
	if err != nil {
		return result, err
	}
	result = api.LostRecords{Ranges: []api.LostRange{}, Records: loss.Records}
	for _, r := range loss.Ranges() {
		result.Ranges = append(result.Ranges,
			api.LostRange{Partition: r.Partition, FirstOffset: r.First, LastOffset: r.Last})
	}
	result.MoreRanges = loss.RangeCount - len(result.Ranges)
	return result, nil
}
