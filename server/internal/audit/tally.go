package audit

import (
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/server/internal/errcode"
)

// Window is how long a [Tally] counts the repetitions of an event before it reports them.
const Window = 15 * time.Minute

// Class is a kind of [Access]. Each class has its own limits, so that a flood of one cannot hide the others.
type Class uint8

// The classes.
const (
	Authentication Class = iota
	FailedAuthentication
	Refusal
	// RoutineChange is a change that applications also make in their normal work, and that got no record of its own.
	RoutineChange
	// FailedChange is an invalid change of users by a client that is not an administrator.
	FailedChange
)

// classes has the form of each class's records, and the number of distinct events whose details a window keeps.
var classes = [...]struct {
	event          string
	outcome        Outcome
	perUser, total int
}{
	Authentication:       {"authentication", Succeeded, 500, 10_000},
	FailedAuthentication: {"authentication", Failed, 50, 500},
	Refusal:              {"authorization", Denied, 50, 2000},
	RoutineChange:        {"routine change", Requested, 50, 2000},
	FailedChange:         {"change of users", Failed, 50, 500},
}

// Access is an event that clients can cause at any rate. Equal events are counted together.
type Access struct {
	Class Class
	// User must be empty unless the user is known to exist, because an unknown name may be a misplaced password.
	User   string
	Token  string // the id of an API token
	Client string // host:port, of which only the host is kept

	Method    string // of an authentication
	Operation string // one of a fixed set, because summaries keep it
	Resource  string
	Error     string

	summary bool // stands for all events of Class, User and Operation whose details did not fit
}

// occurrences counts how often an event has happened since it was last reported.
type occurrences struct {
	count       uint64
	first, last time.Time
	reported    bool // in this window
}

// classTally holds the events of one class in the current window.
type classTally struct {
	events map[Access]*occurrences
	byUser map[string]int // number of keys in events
}

// Tally aggregates the authentications and refusals of one node. It holds a bounded number of events, and reports each
// at most twice in a window, which bounds both the memory and the disk space that a flood can take. The zero value is
// empty, and its methods may be called concurrently.
type Tally struct {
	mu          sync.Mutex
	windowStart time.Time
	byClass     [len(classes)]classTally
	summarized  uint64
}

// Add counts an event. It does not wait for the disk or the network. A nil Tally ignores the event.
func (t *Tally) Add(a Access) {
	if t == nil {
		return
	}
	if host, _, err := net.SplitHostPort(a.Client); err == nil {
		a.Client = host
	}
	a.Resource = strings.Clone(errcode.Shorten(a.Resource)) // it may be a part of a large request
	now := Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	c := &t.byClass[a.Class]
	if c.events == nil {
		*c = classTally{events: map[Access]*occurrences{}, byUser: map[string]int{}}
	}
	key := c.keyFor(a)
	if key.summary {
		t.summarized++
	}
	o := c.events[key]
	if o == nil {
		o = new(occurrences)
		c.events[key] = o
		c.byUser[key.User]++
	}
	if o.count == 0 {
		o.first = now
	}
	o.last = now
	o.count++
}

// keyFor returns as much of an event as the limits allow: all of it, its user and operation, or only its operation.
func (c *classTally) keyFor(a Access) Access {
	limits := classes[a.Class]
	detailsFit := len(c.events) < limits.total && c.byUser[a.User] < limits.perUser
	if detailsFit || c.events[a] != nil {
		return a
	}
	ofUser := Access{Class: a.Class, User: a.User, Operation: a.Operation, summary: true}
	if len(c.events) < 2*limits.total || c.events[ofUser] != nil {
		return ofUser
	}
	return Access{Class: a.Class, Operation: a.Operation, summary: true}
}

// Summarized returns the number of events that were counted without their details.
func (t *Tally) Summarized() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.summarized
}

// EndWindow makes the next call of Take report all repetitions.
func (t *Tally) EndWindow() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.windowStart = time.Now().Add(-Window)
}

// Take returns, oldest first, a record for each event that is new in this window. If the window has ended, Take also
// reports the repetitions of the other events, and begins the next window.
func (t *Tally) Take(node uint16) (records []Record) {
	for a, o := range t.takeDue() {
		details := map[string]any{"method": a.Method, "operation": a.Operation, "resource": a.Resource}
		maps.DeleteFunc(details, func(_ string, value any) bool { return value == "" })
		if a.summary {
			details["summary"] = true
		}
		records = append(records, Record{
			Time: o.first, Last: o.last, Count: o.count, Node: node,
			Event: classes[a.Class].event, Outcome: classes[a.Class].outcome,
			User: a.User, Token: a.Token, Client: a.Client, Details: details, Error: a.Error,
		})
	}
	slices.SortFunc(records, func(a, b Record) int { return a.Time.Compare(b.Time) })
	AssignIDs(records)
	return records
}

// takeDue does the part of Take that needs the lock, for which requests may be waiting.
func (t *Tally) takeDue() map[Access]occurrences {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.windowStart.IsZero() {
		t.windowStart = time.Now()
	}
	windowEnded := time.Since(t.windowStart) >= Window
	due := map[Access]occurrences{}
	for _, c := range t.byClass {
		for a, o := range c.events {
			if o.count > 0 && (windowEnded || !o.reported) {
				due[a] = *o
				*o = occurrences{reported: true}
			}
		}
	}
	if windowEnded {
		t.windowStart = time.Now()
		clear(t.byClass[:])
	}
	return due
}
