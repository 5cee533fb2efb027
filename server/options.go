package server

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/cluster"
	"github.com/zue-log/zue/server/internal/conn"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/oidc"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/storage"
)

// Files in the data directory.
const (
	// AdminKeyFile contains a key that authenticates its holder as an administrator, on this server only. The server
	// writes a new key at each start.
	AdminKeyFile = auth.AdminKeyFile
	// AuthRequiredFile is a marker file that makes the server require authentication even if its log has no users. The
	// server creates it when it sees users.
	AuthRequiredFile = auth.AuthRequiredFile
)

// TLSOptions configure TLS: the files CertFile, KeyFile, CAFile and ClientCAFile, and whether it is Optional. The zero
// value turns it off.
type TLSOptions = auth.TLSOptions

// OIDCOptions configure single sign-on with an OpenID Connect provider: see docs/guides/single-sign-on.md. The zero
// value turns it off.
type OIDCOptions = oidc.Options

// ReadSecrets returns the secrets in a file: its lines that are not empty, without white space at their ends. It fails
// if there are none.
func ReadSecrets(path string) ([]string, error) {
	all, _, err := auth.ReadSecrets(path)
	return all, err
}

// Listener accepts the connections of a [Member]: a [net.Listener] with SetDeadline, such as a [net.TCPListener]. A
// member that stops accepts the connections that still wait in the listener's queue, if the listener is also a
// [syscall.Conn].
type Listener = conn.Listener

// Deadlines limit how long the bytes of deleted or overwritten records may remain in a node's files. See
// docs/explanations/erasing.md. Each field is at least 1 ms, or 0 for its default.
type Deadlines struct {
	// SegmentAge and MaxCompactionLag are the defaults of segment.ms and max.compaction.lag.ms. Default:
	// [DefaultDeadline].
	SegmentAge, MaxCompactionLag time.Duration
	// Min is a lower bound for a topic's segment.ms and max.compaction.lag.ms: smaller values are treated as Min. The
	// bound is lowered to SegmentAge or MaxCompactionLag if one of them is below Min. Default: [DefaultMinDeadline].
	Min time.Duration
}

// Addresses configure how clients and other nodes reach a member, like Kafka's advertised.listeners and broker.rack.
// The member announces them at each start. All fields are optional. See docs/guides/addresses.md.
type Addresses struct {
	// Advertise is the host:port at which other nodes and clients reach this one. Default: the address that it has in
	// MemberOptions.Conf, or else in the cluster.
	Advertise string
	// External is a second listener, for clients in another network; nil: none. Its clients get the external addresses
	// of all nodes. ExternalAdvertise is the host:port at which they reach this one, and is required with External. The
	// member closes External together with its first listener.
	External          Listener
	ExternalAdvertise string
	// Rack is the location of the machine, such as its zone. Kafka consumers with the same client.rack read from this
	// node (KIP-392).
	Rack string
	// Routes maps the address of another node to the address that this node dials instead. Clients do not see routes.
	// Default: none.
	Routes map[string]string
}

// HTTPOptions configure the HTTP server of a [Member]. With the zero value, HTTP is enabled.
type HTTPOptions struct {
	// Off disables HTTP.
	Off bool
	// Hosts are names under which browsers reach this server, besides IP addresses, localhost and the hosts of
	// [Addresses].
	Hosts []string
	// Origins are the web pages that may use the API, such as "https://app.example". Default: none.
	Origins []string
	// ReadOnly refuses all changes over HTTP, also in the console.
	ReadOnly bool
	// Pprof serves Go's profiles at /debug/pprof/.
	Pprof bool
}

// MemberOptions configure a [Member].
type MemberOptions struct {
	// Dir is the data directory. It is created if it does not exist. So are its parents, except by a single server that
	// listens beyond loopback. It must not be on an unmounted entry of /etc/fstab.
	Dir string
	// Conf is the configuration of the cluster, and Self the number of this node in it. If Conf has no nodes, the data
	// directory determines the number and the cluster. A new directory makes the member a single server, to which other
	// nodes can be added.
	Conf conf.Conf
	Self core.NodeID
	// Join makes a member with a new data directory wait until a cluster adds it as node Self. Conf has no nodes then.
	// If the member has joined before, it has no effect.
	Join bool
	// Addresses say where clients and other nodes reach this one.
	Addresses
	// Setup has the users and topics that the member creates when it starts.
	Setup Setup
	// SecretFile is the file with the secret by which the nodes authenticate each other: see [ReadSecrets]. The member
	// reloads it when it changes. If it contains several secrets, the member authenticates with the first and accepts
	// any. Without a secret or TLS, any host can connect as a node.
	SecretFile string
	// TLS configures the encryption of all connections.
	TLS TLSOptions
	// Listener accepts the connections of clients and of other nodes, at the address that Conf has for this node. It is
	// closed when the member has stopped or could not start.
	Listener Listener
	// CatchUpRate limits the bytes per second that are sent to lagging followers while clients are appending. Default:
	// [replication.DefaultCatchUpRate].
	CatchUpRate int64
	// RetentionAge and RetentionBytes are the defaults of retention.ms and retention.bytes, for topics without these
	// settings. 0: no limit.
	RetentionAge   time.Duration
	RetentionBytes int64
	// Backup, if it has a bucket, turns on the continuous backup: see docs/guides/continuous-backup.md. Use the same
	// values on all nodes.
	Backup replication.Backup
	// Deadlines say how long removed and overwritten records may stay in the files.
	Deadlines Deadlines
	// CleanInterval is how often the member looks for records to remove. Deadlines are met only if it is at most a
	// sixth of Deadlines.Min. Default: a sixth of Deadlines.Min, but at most [DefaultCleanInterval].
	CleanInterval time.Duration
	// MaxDowntime is how long the other nodes keep removed records so that a node that is down can catch up. A node
	// that is down for longer must copy the whole remaining log. Default: [DefaultMaxDowntime].
	MaxDowntime time.Duration
	// Storage configures the log; the member sets ManualCommit. Its retention fields must be 0, because package storage
	// is unaware of topics. Logger and Compression also apply to the member. With a Sync other than storage.SyncAlways,
	// an append is acknowledged when a quorum has it in memory.
	Storage storage.Options
	// Server has the limits and defaults for serving clients.
	Server Options
	// HTTP configures the API, the console, the metrics and the health checks, which the listeners also serve.
	HTTP HTTPOptions

	test testHooks
}

// testHooks change a member for tests.
type testHooks struct {
	bootID string                              // replaces the result of bootID
	now    func() (unix, uptime time.Duration) // replaces the clocks of the node
	tune   func(*broker.Options)               // is called before the broker starts
}

// Options configure the limits and defaults with which a server serves its clients, and its checks for damage. The zero
// value is the default configuration.
type Options struct {
	// Logger gets a line for each event that concerns an operator. Default: no log.
	Logger *slog.Logger
	// MaxConnections is the maximum number of client connections. Further ones are refused with an error. Default:
	// DefaultMaxConnections, or proportionally fewer if MaxMemory is less than DefaultMaxMemory; with TLS, a quarter of
	// that. The default leaves 500 of the process's file descriptors to the log and the cluster, or half of them if
	// that is less.
	MaxConnections int
	// MaxMemory is the memory, in bytes, from which the limits for requests, groups and replication follow: see
	// docs/reference/limits.md. It does not set the memory limit of Go's runtime. Minimum: MinMaxMemory. Default:
	// DefaultMaxMemory.
	MaxMemory int64
	// MaxPartitions is the maximum number of partitions of all topics together. The leader checks it when topics are
	// created and extended. Default: DefaultMaxPartitions.
	MaxPartitions int
	// NoKafka turns off Kafka's protocol. NoAutoCreate keeps the server from creating topics that Kafka's clients ask
	// for.
	NoKafka, NoAutoCreate bool
	// NoSpreadReplays keeps Kafka's consumers on the leader while they replay history, instead of sending them to
	// followers. Consumers that name their rack are still sent there.
	NoSpreadReplays bool
	// DefaultPartitions is the number of partitions of a new topic for which Kafka's clients name none. Default: 1.
	DefaultPartitions int
	// OffsetsRetention is how long the offsets of a consumer group without members are kept. By default,
	// they stay for at least 7 days, and then until their memory is needed.
	OffsetsRetention time.Duration
	// TransactionalIDRetention is how long an unused transactional id is kept. Default:
	// DefaultTransactionalIDRetention.
	TransactionalIDRetention time.Duration
	// MaxTransactionTimeout is the longest timeout that a transaction can have. Default: DefaultMaxTransactionTimeout.
	MaxTransactionTimeout time.Duration
	// SlowRequestThreshold is the time from which a request is recorded as slow. Default: 250 ms.
	SlowRequestThreshold time.Duration
	// NoBucket says that the node is meant to run without a bucket. Otherwise it warns if it has none, although its log
	// has used one.
	NoBucket bool
	// ScrubInterval is the time between two scrubs. A scrub reads the whole log and logs damage, which a node of a
	// cluster then repairs. Negative: no scrubs. Default: DefaultScrubInterval.
	ScrubInterval time.Duration
	// ScrubRate limits the bytes per second that a scrub reads. Default: DefaultScrubRate.
	ScrubRate int64
	// AllowAnonymous serves clients from public addresses although the cluster has no users.
	AllowAnonymous bool
	// OIDC configures single sign-on. With an issuer, clients must authenticate from the start.
	OIDC OIDCOptions
}

// Defaults and bounds of [Options] and [MemberOptions]. Sizes are bytes.
const (
	DefaultCleanInterval  = 10 * time.Second            // between two searches for records to remove
	DefaultDeadline       = settings.DefaultDeadline    // for segment.ms and max.compaction.lag.ms
	DefaultMinDeadline    = time.Minute                 // the lower bound for these two settings
	DefaultMaxDowntime    = settings.DefaultMaxDowntime // how long removed records are kept for a node that is down
	DefaultScrubInterval  = 24 * time.Hour              // between two checks of the whole log for damage
	DefaultScrubRate      = 16 << 20                    // bytes per second that such a check reads
	DefaultMaxMemory      = 512 << 20
	MinMaxMemory          = 64 << 20
	DefaultMaxConnections = 20_000
	DefaultMaxPartitions  = core.DefaultMaxPartitions
	MaxRack               = 255
	MaxTopicPartitions    = broker.MaxPartitions
	// DefaultTransactionalIDRetention is Kafka's default.
	DefaultTransactionalIDRetention = settings.DefaultTransactionalIDRetention
	// DefaultMaxTransactionTimeout is the timeout that Flink asks for.
	DefaultMaxTransactionTimeout = settings.DefaultMaxTransactionTimeout
)

// Validate returns an error that names every invalid field of o.
func (o *Options) Validate() error {
	errs := []error{o.OIDC.Validate()}
	if o.MaxConnections < 0 {
		errs = append(errs, fmt.Errorf("MaxConnections is %d: must be positive, or 0 for the default, %d",
			o.MaxConnections, DefaultMaxConnections))
	}
	if o.MaxMemory != 0 && o.MaxMemory < MinMaxMemory {
		errs = append(errs, fmt.Errorf("MaxMemory is %d: must be at least %d, or 0 for the default, %d",
			o.MaxMemory, MinMaxMemory, DefaultMaxMemory))
	}
	if o.MaxPartitions < 0 {
		errs = append(errs, fmt.Errorf("MaxPartitions is %d: must be positive, or 0 for the default, %d",
			o.MaxPartitions, DefaultMaxPartitions))
	}
	if o.DefaultPartitions < 0 || o.DefaultPartitions > MaxTopicPartitions {
		errs = append(errs, fmt.Errorf("DefaultPartitions is %d: must be 1 to %d, or 0 for the default, 1",
			o.DefaultPartitions, MaxTopicPartitions))
	}
	if o.ScrubRate < 0 {
		errs = append(errs, fmt.Errorf("ScrubRate is %d: must be positive, or 0 for the default, %d",
			o.ScrubRate, DefaultScrubRate))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("server options: %w", err)
	}
	return nil
}

// listeners returns Listener, and External if it is set.
func (o *MemberOptions) listeners() []Listener {
	if o.External == nil {
		return []Listener{o.Listener}
	}
	return []Listener{o.Listener, o.External}
}

// closeListeners closes the listeners.
func (o *MemberOptions) closeListeners() (err error) {
	for _, l := range o.listeners() {
		if failed := l.Close(); failed != nil {
			err = errors.Join(err, fmt.Errorf("close the listener: %w", failed))
		}
	}
	return err
}

// check validates the advertised addresses and the rack.
func (o *Addresses) check() error {
	if err := CheckAddress(o.Advertise); err != nil && o.Advertise != "" {
		return fmt.Errorf("address %q of this node: %w", o.Advertise, err)
	}
	if err := CheckAddress(o.ExternalAdvertise); err != nil && o.External != nil {
		return fmt.Errorf("external address %q of this node: %w", o.ExternalAdvertise, err)
	}
	if o.External == nil && o.ExternalAdvertise != "" {
		return errors.New("external address of this node: there is no external listener")
	}
	if len(o.Rack) > MaxRack || !utf8.ValidString(o.Rack) {
		return fmt.Errorf("rack %.40q: must be a text of at most %d bytes", o.Rack, MaxRack)
	}
	return nil
}

// CheckAddress returns an error unless address is a host:port to which clients can connect.
func CheckAddress(address string) error {
	_, err := cluster.CheckAddress(address)
	return err
}

// setDefaults replaces each option that is zero with its default.
func (o *MemberOptions) setDefaults() {
	s := &o.Server
	o.Storage.Logger = cmp.Or(o.Storage.Logger, slog.New(slog.DiscardHandler))
	o.MaxDowntime = cmp.Or(o.MaxDowntime, DefaultMaxDowntime)
	o.Backup.Interval = cmp.Or(o.Backup.Interval, replication.DefaultBackupInterval)
	o.Backup.BackupRetention = cmp.Or(o.Backup.BackupRetention, replication.DefaultBackupKeep)
	d := &o.Deadlines
	d.SegmentAge = cmp.Or(d.SegmentAge, DefaultDeadline)
	d.MaxCompactionLag = cmp.Or(d.MaxCompactionLag, DefaultDeadline)
	d.Min = min(cmp.Or(d.Min, DefaultMinDeadline), d.SegmentAge, d.MaxCompactionLag)
	// The cleaner must run several times within the shortest deadline for erasing records.
	cleanInterval := max(d.Min/replication.CleansPerBound, time.Millisecond)
	o.CleanInterval = cmp.Or(o.CleanInterval, min(DefaultCleanInterval, cleanInterval))
	s.Logger = cmp.Or(s.Logger, o.Storage.Logger)
	s.MaxMemory = cmp.Or(s.MaxMemory, DefaultMaxMemory)
	s.MaxPartitions = cmp.Or(s.MaxPartitions, DefaultMaxPartitions)
	s.ScrubInterval = cmp.Or(s.ScrubInterval, DefaultScrubInterval)
	s.ScrubRate = cmp.Or(s.ScrubRate, DefaultScrubRate)
	s.DefaultPartitions = cmp.Or(s.DefaultPartitions, 1)
	s.TransactionalIDRetention = cmp.Or(s.TransactionalIDRetention, DefaultTransactionalIDRetention)
	s.MaxTransactionTimeout = cmp.Or(s.MaxTransactionTimeout, DefaultMaxTransactionTimeout)
	s.SlowRequestThreshold = cmp.Or(s.SlowRequestThreshold, settings.DefaultSlowRequestThreshold)
	// The default connection limit is lower with less memory, with TLS, and with few file descriptors.
	connections := int(DefaultMaxConnections * min(s.MaxMemory, DefaultMaxMemory) / DefaultMaxMemory)
	if o.TLS.CertFile != "" {
		connections /= tlsConnectionCost
	}
	s.MaxConnections = cmp.Or(s.MaxConnections, min(connections, fileLimitMinus(reservedFiles+otherConnections)))
}

// fileLimitMinus returns the process's file descriptor limit minus n, but at least half of the limit.
func fileLimitMinus(n int) int {
	files := int(min(cmp.Or(maxFiles(), math.MaxInt32), math.MaxInt32))
	return max(files-n, files/2)
}

const (
	// minRequestMemory is the lowest memory limit for a single request, in bytes. It is enough to hold the largest
	// batch both compressed and decompressed.
	minRequestMemory = 56 << 20
	// tlsConnectionCost is the memory of a connection with TLS, as a multiple of that of a plain one.
	tlsConnectionCost = 4
	// reservedFiles is the number of file descriptors that accepted connections never get. The log needs up to 64 for
	// segments that are not sealed, 32 to map others, and a few to clean and repair. The rest is for connections to
	// other nodes.
	reservedFiles = 150
	// otherConnections is the number of file descriptors set aside for health checks, other nodes, the bucket, and
	// connections that are about to be refused.
	otherConnections = 350
	// A node uploads one bundle at a time for each filesPerUpload descriptors that it may have, up to maxUploads. The
	// leader can have as many requests for checking the bundles of others.
	filesPerUpload = 16
	maxUploads     = 256
)

// nodeMemory returns the share of MaxMemory, in bytes, that replication and storage may use.
func (o *Options) nodeMemory() int { return int(max(o.MaxMemory/4, replication.MinMemoryBytes)) }

// plan divides MaxMemory into budgets for requests, groups, fetch sessions and transactions. What remains is for
// replication, connections, partitions and uncollected garbage. docs/reference/limits.md lists the resulting limits.
func (o *Options) plan() limit.Plan {
	return limit.Plan{
		// Requests is shared by all connections. Request is for one large request, which may come on top of that.
		Requests: o.MaxMemory / 8,
		Request:  max(o.MaxMemory/4, minRequestMemory),
		Direct:   o.MaxMemory / 8,
		Members:  o.MaxMemory / 16,
		Offsets:  o.MaxMemory / 8,
		// A quarter of the bytes in flight is left for the entries that the node appends itself.
		Appends:      int64(replication.MaxInFlightBytes(o.nodeMemory())) / 4 * 3,
		Sessions:     o.MaxMemory / 32,
		Transactions: o.MaxMemory / 16,
		Schemas:      o.MaxMemory / 4,
		Scheduled:    o.MaxMemory / 6,
		Connections:  o.MaxConnections,
		Partitions:   o.MaxPartitions,
		Uploads:      min(max(fileLimitMinus(0)/filesPerUpload, 1), maxUploads),
	}
}
