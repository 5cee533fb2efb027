package kafka

import (
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/limit"
)

// ListConfigResources lists the topics, the nodes, and the groups that override a setting. Required permission:
// describe-configs on the cluster.
//
//   - Version 0 lists only client metrics subscriptions, of which Zue has none.
func init() {
	register(requestType{
		key: kmsg.ListConfigResources, minVersion: 0, maxVersion: 1,
		handle: reply(listConfigResources),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{values(fixed(1)).since(1)},
	})
}

// resourceMemory is the memory, in bytes, for a resource in the response, without its name.
const resourceMemory = 100

var resourceTypes = []kmsg.ConfigResourceType{
	kmsg.ConfigResourceTypeTopic, kmsg.ConfigResourceTypeBroker, kmsg.ConfigResourceTypeBrokerLogger,
	kmsg.ConfigResourceTypeClientMetrics,
	kmsg.ConfigResourceTypeGroupConfig,
}

// listConfigResources handles ListConfigResources. It lists the brokers, the topics, and the groups that override a
// setting.
func listConfigResources(s *session, r *kmsg.ListConfigResourcesRequest, resp *kmsg.ListConfigResourcesResponse) error {
	inventory, err := s.inventory(api.PermissionDescribeConfigs)
	unknown := func(kind int8) bool { return !slices.Contains(resourceTypes, kmsg.ConfigResourceType(kind)) }
	if err == nil && slices.ContainsFunc(r.ResourceTypes, unknown) {
		err = kerr.UnsupportedVersion
	}
	// Version 0 lists only client metrics subscriptions, of which Zue has none.
	if err != nil || r.Version == 0 {
		resp.ErrorCode = errorCode(err)
		return nil
	}
	wanted := func(kind kmsg.ConfigResourceType) bool {
		return len(r.ResourceTypes) == 0 || slices.Contains(r.ResourceTypes, int8(kind))
	}
	add := func(kind kmsg.ConfigResourceType, name string) {
		resp.ConfigResources = append(resp.ConfigResources, kmsg.ListConfigResourcesResponseConfigResource{
			Name: name,
			Type: int8(kind),
		})
	}
	nodes := s.clusterView().nodes
	for _, kind := range []kmsg.ConfigResourceType{kmsg.ConfigResourceTypeBrokerLogger, kmsg.ConfigResourceTypeBroker} {
		for i := 0; wanted(kind) && i < len(nodes); i++ {
			add(kind, strconv.Itoa(int(nodes[i].NodeID)))
		}
	}
	// Visiting many topics is slow, so each user may run only a few such requests at once.
	leave, err := s.Meter.EnterScan()
	if err != nil {
		return err
	}
	defer leave()
	size := 0
	if wanted(kmsg.ConfigResourceTypeGroupConfig) {
		names, err := s.options.Coordinator.Configured(&s.caller)
		if err != nil {
			resp.ErrorCode = errorCode(err)
			resp.ConfigResources = nil
			return nil
		}
		for _, name := range names {
			add(kmsg.ConfigResourceTypeGroupConfig, name)
			size += resourceMemory + limit.TextFactor*len(name)
		}
	}
	if !wanted(kmsg.ConfigResourceTypeTopic) {
		// Count the response against the memory limit.
		return s.Meter.Take(size)
	}
	for t := range inventory.Topics() {
		size += resourceMemory + limit.TextFactor*len(t.Name)
	}
	if err := s.Meter.Take(min(size, s.Meter.Remaining())); err != nil { // --max-partitions bounds the response, too
		return err
	}
	for t := range inventory.Topics() {
		add(kmsg.ConfigResourceTypeTopic, t.Name)
	}
	return nil
}
