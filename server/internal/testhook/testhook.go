// Package testhook lets tests in other packages look into a running server, and change its broker and its clocks.
//
// Package server sets the functions when it is initialized, so that its public API has nothing that is only for tests.
// Tests call them through package servertest, which gives the arguments their types.
package testhook

import (
	"time"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/web"
	"github.com/zue-log/zue/storage"
)

// Layers are the components of a running server.
type Layers struct {
	Log     *storage.Log
	Keys    *auth.Keyring
	Cluster *cluster.Cluster
	Node    *replication.Node
	Users   *auth.Store
	Broker  *broker.Broker
	Groups  *coordinator.Coordinator
	Admin   *admin.Admin
	Web     *web.Server // nil: HTTP is off
	Conns   *conn.Server
}

// In these functions, member is a *server.Member and options is a *server.MemberOptions. They have the type any,
// because package server imports this package.
var (
	// Inspect returns the current layers of a member, and its options with their defaults.
	Inspect func(member any) (layers Layers, options any)
	// TuneBroker adds a function that changes the broker's options before the broker starts.
	TuneBroker func(options any, tune func(*broker.Options))
	// SetClocks replaces the wall clock and the monotonic clock of the node.
	SetClocks func(options any, now func() (unix, uptime time.Duration))
)
