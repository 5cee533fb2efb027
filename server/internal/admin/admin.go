// Package admin serves the administrative requests about topics, users, quotas, nodes, the status and backups.
//
// Each subject has a type, which a protocol gets beside the [broker.Caller]. A method that takes a caller checks its
// permissions, and charges its Meter. No type gives access to the broker, the node or the log. All methods of these
// types may be called concurrently, and their errors are like those of package broker.
package admin

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/direct"
	"github.com/zue-log/zue/server/internal/registry"
)

// Options holds the dependencies and the configuration of an [Admin]. All fields are required.
type Options struct {
	Dir     string // of the log
	Node    *replication.Node
	Cluster *cluster.Cluster
	Keys    *auth.Keyring
	Schemas *registry.Store
	Direct  *direct.Service
	// Describe fills in the parts of a status that only the enclosing server knows.
	Describe func(*api.Status)
	// SettingUp reports whether the server has yet to create its initial users and topics.
	SettingUp func() bool
	// ScrubInterval is the time between two scrubs, which read the whole log to find corruption. A negative value
	// disables them. ScrubRate is their speed in bytes per second.
	ScrubInterval time.Duration
	ScrubRate     int64
	// MinDeadline is the shortest deadline for erasing records that the node's cleaner keeps.
	MinDeadline time.Duration
	// MoveOffsets moves the groups' offsets in the partitions of a deleted topic to the name with which it returns.
	MoveOffsets func(catalog.Topic) error
	// WouldExpire returns how many groups would lose offsets now if offsets-retention had the given value.
	WouldExpire func(time.Duration) (groups int, err error)
}

// Admin holds the handlers for each subject.
type Admin struct {
	Topics  *Topics
	Users   *Users
	Nodes   *Nodes
	Monitor *Monitor
	Backups *Backups

	tasks sync.WaitGroup
}

// Topics lists, describes, changes and trims topics.
type Topics struct {
	broker  *broker.Broker
	opts    *Options
	refused refusedTopics // the topics that must not be created automatically
	// addingPartitions is held from counting a prefix's partitions until the new ones are committed.
	addingPartitions sync.Mutex
}

// SettingUp reports whether the node has yet to create the topics that it should start with.
func (tp *Topics) SettingUp() bool { return tp.opts.SettingUp() }

// Users lists and changes users, roles, ACLs, tokens and quotas.
type Users struct {
	broker *broker.Broker
	keys   *auth.Keyring
}

// Nodes changes the cluster's members, its leader and its format level.
type Nodes struct {
	broker  *broker.Broker
	node    *replication.Node
	cluster *cluster.Cluster
	monitor *Monitor
}

// Monitor reports the status, the statistics and the health of the node.
type Monitor struct {
	broker  *broker.Broker
	opts    *Options
	backups *Backups
	imports atomic.Pointer[importCount] // caches the number of topics that are being imported
}

// New registers the administrative operations, and starts the scrubs and the purges. The caller must call Wait.
func New(b *broker.Broker, o Options) *Admin {
	a := &Admin{
		Topics:  &Topics{broker: b, opts: &o},
		Users:   &Users{broker: b, keys: o.Keys},
		Backups: &Backups{broker: b},
	}
	a.Monitor = &Monitor{broker: b, opts: &o, backups: a.Backups}
	a.Nodes = &Nodes{broker: b, node: o.Node, cluster: o.Cluster, monitor: a.Monitor}
	a.Topics.register()
	deletedTopics{a.Topics}.register()
	a.tasks.Go(deletedTopics{a.Topics}.purgeRegularly)
	clusterConfig{b, o.Node, o.WouldExpire}.register()
	a.Users.register()
	a.Nodes.register()
	broker.Handle(b, api.GetStatus, a.Monitor.getStatus)
	if o.ScrubInterval > 0 {
		a.tasks.Go(a.Monitor.scrubRegularly)
	}
	return a
}

// Wait waits for the goroutines of the package. They end when the server stops, and all backups are closed.
func (a *Admin) Wait() {
	a.tasks.Wait()
	a.Backups.tasks.Wait()
}

func (tp *Topics) register() {
	broker.Handle(tp.broker, api.ListTopics, tp.listTopics)
	broker.Handle(tp.broker, api.DescribeTopic, tp.describeTopic)
	broker.Handle(tp.broker, api.LookUpTopics, tp.lookUpTopics)
	broker.Handle(tp.broker, api.AddTopic, tp.addTopic)
	broker.Handle(tp.broker, api.UpdateTopic, tp.updateTopic)
	broker.Handle(tp.broker, api.RemoveTopic, tp.removeTopic)
	broker.Handle(tp.broker, api.ChangeTopics, tp.changeTopics)
	broker.Handle(tp.broker, api.TrimPartition, tp.trimPartition)
	broker.Handle(tp.broker, commitTopics, tp.commitTopicsWithinQuotas)
	broker.Handle(tp.broker, forwardTrims, tp.trimForwarded)
}

func (us *Users) register() {
	broker.Handle(us.broker, api.ListUsers, us.listUsers)
	broker.Handle(us.broker, api.AddUser, us.setPassword(auth.UserAdd))
	broker.Handle(us.broker, api.SetPassword, us.setPassword(auth.UserPassword))
	broker.Handle(us.broker, api.ResetPassword, us.resetPassword)
	broker.Handle(us.broker, api.DeleteUser, us.deleteUser)
	broker.Handle(us.broker, api.CreateACLs, us.changeACLs(auth.CreateACL))
	broker.Handle(us.broker, api.DeleteACLs, us.changeACLs(auth.DeleteACL))
	broker.Handle(us.broker, api.CanI, us.explainAccess)
	broker.Handle(us.broker, api.ListRoles, us.listRoles)
	broker.Handle(us.broker, api.AssignRole, us.changeRole(auth.AssignRole))
	broker.Handle(us.broker, api.UnassignRole, us.changeRole(auth.UnassignRole))
	broker.Handle(us.broker, api.DeleteRole, us.deleteRole)
	broker.Handle(us.broker, api.CreateToken, us.createToken)
	broker.Handle(us.broker, api.RevokeToken, us.revokeToken)
	broker.Handle(us.broker, api.ListQuotas, us.listQuotas)
	broker.Handle(us.broker, api.SetQuotas, us.setQuotas)
	broker.Handle(us.broker, api.ListOwnQuotas, us.listOwnQuotas)
	broker.Handle(us.broker, api.ChangeUsers, us.changeMany)
	broker.Handle(us.broker, commitUsers, us.commitUsers)
}

func (nd *Nodes) register() {
	broker.Handle(nd.broker, api.GetHash, nd.getChainHash)
	broker.Handle(nd.broker, api.CanStop, nd.canStop)
	broker.Handle(nd.broker, api.Transfer, nd.transfer)
	broker.Handle(nd.broker, api.AddNode, nd.addNode)
	broker.Handle(nd.broker, api.RemoveNodes, nd.removeNodes)
	broker.Handle(nd.broker, api.SwitchSite, nd.switchSite)
	broker.Handle(nd.broker, api.RaiseLevel, nd.raiseLevel)
	broker.Handle(nd.broker, api.ClaimBucket, nd.claimBucket)
	broker.Handle(nd.broker, describeQuorum, nd.describeQuorum)
}
