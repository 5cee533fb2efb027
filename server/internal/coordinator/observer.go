package coordinator

import (
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// Observer lets the simulator check decisions that may never appear in the log or in a response, such as the record
// locks taken by a request whose response is lost. The methods must not modify their arguments or call the coordinator.
// All except NewMachine are called under the state machine's lock, before the decision is appended to the log.
type Observer interface {
	// NewMachine is called with each machine before it is loaded.
	NewMachine(m *txn.Machine)
	// Acknowledging is called before [share.Machine.Acknowledge], and the function that it returns is called after.
	Acknowledging(r *share.AckRequest) (applied func())
	// Acquired, Settled, SessionEnded and Redriven accompany the corresponding methods of [share.Machine].
	Acquired(h share.Holder, deliveries []share.Delivery)
	Settled(deliveries []share.Delivery)
	SessionEnded(h share.Holder)
	Redriven(partition uint32, jobs []share.Failure)
}

// noObserver is the [Observer] that is used outside the simulator. It does nothing.
type noObserver struct{}

func (noObserver) NewMachine(*txn.Machine)                 {}
func (noObserver) Acknowledging(*share.AckRequest) func()  { return func() {} }
func (noObserver) Acquired(share.Holder, []share.Delivery) {}
func (noObserver) Settled([]share.Delivery)                {}
func (noObserver) SessionEnded(share.Holder)               {}
func (noObserver) Redriven(uint32, []share.Failure)        {}
