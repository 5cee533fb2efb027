package coordinator

import (
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/txn"
)

// Observer is told of decisions that neither the log nor a response may ever show, such as the locks of a request whose response
// gets lost. The simulator checks them against its model. The methods must not change their arguments, and must not call the
// coordinator. All but NewMachine are called under the machine's lock, before the records of the decision are appended.
type Observer interface {
	// NewMachine is called with each machine before it is loaded.
	NewMachine(m *txn.Machine)
	// Acknowledging is called before [share.Machine.Acknowledge], and its result afterwards.
	Acknowledging(r *share.AckRequest) (applied func())
	// Acquired, Settled, SessionEnded and Redriven accompany the corresponding methods of [share.Machine].
	Acquired(h share.Holder, deliveries []share.Delivery)
	Settled(deliveries []share.Delivery)
	SessionEnded(h share.Holder)
	Redriven(partition uint32, jobs []share.Failure)
}

// noObserver is the observer of a real server.
type noObserver struct{}

func (noObserver) NewMachine(*txn.Machine)                 {}
func (noObserver) Acknowledging(*share.AckRequest) func()  { return func() {} }
func (noObserver) Acquired(share.Holder, []share.Delivery) {}
func (noObserver) Settled([]share.Delivery)                {}
func (noObserver) SessionEnded(share.Holder)               {}
func (noObserver) Redriven(uint32, []share.Failure)        {}
