package registry

import (
	"sync"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

// Service serves the requests of the schema registry. Its methods check the permissions of the caller that they get,
// and may be called concurrently.
type Service struct {
	broker *broker.Broker
	store  *Store
	parser *Parser
	tasks  sync.WaitGroup
}

// NewService registers the operations of the schema registry, and starts to follow its topic. The caller must call
// Wait.
func NewService(b *broker.Broker, store *Store) *Service {
	r := &Service{broker: b, store: store, parser: NewParser()}
	broker.Handle(b, api.GetSchema, r.Schema)
	broker.Handle(b, api.GetSchemaVersion, r.SchemaVersion)
	broker.Handle(b, api.ListSubjects, r.listSubjects)
	broker.Handle(b, api.DescribeSubject, r.describeSubject)
	broker.Handle(b, api.GetSchemaSettings, r.SchemaSettings)
	broker.Handle(b, api.RegisterSchema, r.registerSchema)
	broker.Handle(b, api.DeleteSubject, r.deleteSubject)
	broker.Handle(b, api.AlterSchemaSettings, r.alterSchemaSettings)
	if b.Limits.Plan.Schemas > 0 {
		r.tasks.Go(r.refreshRegularly)
	}
	return r
}

// Wait waits for the service's goroutine, which ends when the server begins to stop.
func (r *Service) Wait() { r.tasks.Wait() }

func (r *Service) refreshRegularly() {
	for {
		// The next request reports any error to its client, but the status must show damage even without requests.
		if damage := storage.DamageIn(r.store.Refresh(r.broker.Limits.Stopping)); damage != nil {
			r.broker.RequestRepair(damage)
		}
		if limit.Sleep(r.broker.Limits.Stopping, schemaRefresh) != nil {
			return
		}
	}
}
