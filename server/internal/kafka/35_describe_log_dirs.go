package kafka

import (
	"cmp"
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// DescribeLogDirs returns the sizes of partitions on this node. Required permission: describe on the cluster.
//
//   - A node has one directory, with all partitions.
//   - Partitions share segment files, so a partition's size is that of its readable batches, not a file size.
func init() {
	register(requestType{
		key: kmsg.DescribeLogDirs, minVersion: 0, maxVersion: 5,
		handle: reply(describeLogDirs),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(text, values(fixed(4)))},
	})
}

// sizeMemory is the approximate memory, in bytes, for one partition in a DescribeLogDirs response.
const sizeMemory = 120

// describeLogDirs handles DescribeLogDirs. It reports the node's only log directory, with the sizes of the requested
// partitions, or of all partitions if r.Topics is nil.
func describeLogDirs(s *session, r *kmsg.DescribeLogDirsRequest, resp *kmsg.DescribeLogDirsResponse) error {
	inventory, err := s.inventory(api.PermissionDescribe)
	if err != nil {
		resp.ErrorCode = errorCode(err)
		return nil
	}
	// Visiting many topics is slow, so each user may run only a few such requests at once.
	leave, err := s.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	wanted := map[string]map[int32]bool{}
	for _, t := range r.Topics {
		if wanted[t.Topic] == nil {
			wanted[t.Topic] = map[int32]bool{}
		}
		for _, p := range t.Partitions {
			wanted[t.Topic][p] = true
		}
	}
	path, host, dirErr := inventory.Disk()
	dir := kmsg.DescribeLogDirsResponseDir{Dir: path, TotalBytes: -1, UsableBytes: -1}
	if host.DiskBytes > 0 {
		dir.TotalBytes, dir.UsableBytes = host.DiskBytes, host.FreeBytes
	}
	for t := range inventory.Topics() {
		if r.Topics != nil && wanted[t.Name] == nil {
			continue
		}
		memory := topicMemory + limit.TextFactor*len(t.Name) + len(t.Partitions)*sizeMemory
		// Reserve memory for the response, capped at what one request may use.
		if err := s.Meter.Take(min(memory, s.Meter.Remaining())); err != nil {
			return err
		}
		sizes, err := partitionSizes(inventory, t, wanted[t.Name])
		dirErr = cmp.Or(dirErr, err)
		if len(sizes) > 0 {
			dir.Topics = append(dir.Topics, kmsg.DescribeLogDirsResponseDirTopic{Topic: t.Name, Partitions: sizes})
		}
	}
	dir.ErrorCode = errorCode(dirErr)
	resp.Dirs = append(resp.Dirs, dir)
	return nil
}

// partitionSizes measures the wanted partitions of a topic, or all if wanted is nil.
func partitionSizes(
	v *admin.Inventory, t broker.Topic, wanted map[int32]bool,
) (sizes []kmsg.DescribeLogDirsResponseDirTopicPartition, err error) {
	for i := range t.Partitions {
		if wanted != nil && !wanted[int32(i)] {
			continue
		}
		switch size, err := v.Size(t, i); {
		case errors.Is(err, errcode.UnknownTopic): // it was just deleted
			return nil, nil
		case err != nil:
			return nil, err
		default:
			sizes = append(sizes, kmsg.DescribeLogDirsResponseDirTopicPartition{Partition: int32(i), Size: size})
		}
	}
	return sizes, nil
}
