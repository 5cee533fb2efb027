package api

import (
	"fmt"
	"strings"
	"time"
)

// The operations on quotas and on the usage that they limit.
var (
	// ListQuotas requires the describe-configs permission on the cluster.
	ListQuotas = Op[None, QuotaList]{
		Name:     "quota.list",
		HTTP:     "GET /v1/quotas",
		Summary:  "List all quotas, and how much each prefix uses",
		OnLeader: true,
	}
	// ListOwnQuotas requires no permission.
	ListOwnQuotas = Op[None, QuotaList]{
		Name:     "quota.own",
		HTTP:     "GET /v1/quotas/own",
		Summary:  "List the quotas of the user, the defaults, and the quotas of the topics that the user may describe",
		OnLeader: true,
	}
	// SetQuotas requires the alter-configs permission on the cluster, which must have users.
	SetQuotas = Op[QuotaChanges, None]{
		Name:    "quota.set",
		HTTP:    "POST /v1/quotas",
		Summary: "Set or remove quotas atomically",
	}
	// ListClients requires [MonitorRole], or the describe permission on the cluster.
	ListClients = Op[ClientQuery, ClientList]{
		Name:      "node.clients",
		HTTP:      "GET /v1/clients",
		Summary:   "List the connections of this node, the busiest first",
		AboutNode: true,
	}
)

// QuotaName says what a quota limits.
type QuotaName string

// The rates, in bytes per second, apply to users and client ids. The other quotas apply to prefixes.
const (
	ProducerByteRate QuotaName = "producer_byte_rate"
	ConsumerByteRate QuotaName = "consumer_byte_rate"
	StoredBytes      QuotaName = "stored_bytes"
	PartitionCount   QuotaName = "partitions"
)

// DefaultEntity, as the user or the client id of a quota, gives each one that has no quota a separate quota of this
// size. Kafka calls it <default>.
const DefaultEntity = "*"

// QuotaEntity is what a quota applies to: a user, a client id, a pair of both, or a prefix of topic names.
type QuotaEntity struct {
	User     string `json:"user,omitempty" doc:"* sets the default for each user."`
	ClientID string `json:"client_id,omitempty" doc:"* sets the default for each client id."`
	Prefix   string `json:"prefix,omitempty" doc:"The beginning of topic names, such as payments."`
}

// String returns text such as `user "shop" with client id "loader"`.
func (e QuotaEntity) String() string {
	var parts []string
	for _, field := range [][2]string{{"user", e.User}, {"client id", e.ClientID}, {"prefix", e.Prefix}} {
		if field[1] != "" {
			parts = append(parts, fmt.Sprintf("%s %q", field[0], field[1]))
		}
	}
	return strings.Join(parts, " with ")
}

// Quota is one limit of one entity.
type Quota struct {
	QuotaEntity
	Name  QuotaName `json:"name" enum:"producer_byte_rate,consumer_byte_rate,stored_bytes,partitions"`
	Value int64     `json:"value" minimum:"0" doc:"0 removes the quota."`
}

// QuotaChanges is the argument of [SetQuotas]. Quotas that it does not name stay as they are.
type QuotaChanges struct {
	Quotas []Quota `json:"quotas" minItems:"1" maxItems:"10000"`
}

// QuotaList has all quotas, sorted by prefix, user, client id and name.
type QuotaList struct {
	Quotas []QuotaUsage `json:"quotas"`
}

// QuotaUsage is a quota, and how much of it is in use.
type QuotaUsage struct {
	Quota
	Used *int64 `json:"used,omitempty" doc:"Only for a prefix, and absent until the node has measured it. quota.own has it only if the user may describe the whole prefix."`
}

// MaxClients is the maximum number of connections in a [ClientList].
const MaxClients = 1000

// ClientQuery is the argument of [ListClients].
type ClientQuery struct {
	IntervalMillis int `json:"interval_ms,omitempty" minimum:"0" maximum:"20000" doc:"How long to measure the rates. By default, they are averages since the client has connected."`
}

// ClientList has the busiest connections of a node.
type ClientList struct {
	Clients []Client `json:"clients" doc:"At most 1,000."`
	Total   int      `json:"total" doc:"The number of all connections."`
}

// Client describes a connection. The client itself has chosen ClientID and Software.
type Client struct {
	User      string    `json:"user,omitempty"`
	Address   string    `json:"address"`
	Protocol  string    `json:"protocol,omitempty" enum:"kafka,zue,http"`
	ClientID  string    `json:"client_id,omitempty"`
	Software  string    `json:"software,omitempty"`
	Connected time.Time `json:"connected"`
	InRate    int64     `json:"bytes_in_per_second" doc:"From the client to the node."`
	OutRate   int64     `json:"bytes_out_per_second"`
	BytesIn   int64     `json:"bytes_in" doc:"Since the client has connected."`
	BytesOut  int64     `json:"bytes_out"`
}

// Rate returns the bytes per second in both directions together.
func (c *Client) Rate() int64 { return c.InRate + c.OutRate }
