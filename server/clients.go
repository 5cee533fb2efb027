package server

import (
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/slow"
)

// Approximate memory, in bytes, for measuring a connection, and for showing it in a response.
const measuredClientMemory, shownClientMemory = 256, 2048

// listClients handles [api.ListClients]. It is here because the broker does not know the connections.
func (in *instance) listClients(c *broker.Caller, q api.ClientQuery) (list api.ClientList, err error) {
	if err := c.CheckMonitor(); err != nil {
		return list, err
	}
	// The slot bounds the memory during the measurement, which is too long for holding a reservation.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	measuring := c.Meter.Timer.Begin(slow.Idle)
	list = in.conns.Clients(time.Duration(q.IntervalMillis) * time.Millisecond)
	measuring.End()
	return list, c.Meter.Take(list.Total*measuredClientMemory + len(list.Clients)*shownClientMemory)
}
