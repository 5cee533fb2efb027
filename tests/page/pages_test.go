//go:build console

package page

import (
	"encoding/json"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/server/zuetest"
	"github.com/zue-log/zue/tests/harness"
)

// consolePage is a page of the console. It has loaded when all selectors in ready match a visible element.
type consolePage struct {
	name, address string
	ready         []string
}

// pages lists the pages of a cluster with users. If group is empty, it leaves out those of a group.
func pages(topic, group string) []consolePage {
	const list = "#list .progress"
	all := []consolePage{
		{"overview", "", []string{".tiles", "#busiest-topics tbody", "#lagging :is(tbody, .quiet)", "#busiest-users"}},
		{"topics", "topics", []string{list}},
		{"topics-by-size", "topics?sort=bytes&descending=true", []string{list}},
		{"records", "topics/" + topic, []string{".pager a", "#progress"}},
		{"partitions", "topics/" + topic + "/partitions", []string{list}},
		{"topic-groups", "topics/" + topic + "/groups", []string{list}},
		{"topic-settings", "topics/" + topic + "/settings", []string{list}},
		{"groups", "groups", []string{list}},
		{"subjects", "subjects", []string{list}},
		{"transactions", "transactions", []string{list, ".facts"}},
		{"nodes", "nodes", []string{"#nodes"}},
		{"clients", "clients", []string{list}},
		{"slow", "slow", []string{list}},
		{"standbys", "standbys", []string{".empty"}},
		{"backups", "backups", []string{".empty"}},
		{"config", "config", []string{list}},
		{"users", "users", []string{list}},
		{"user", "users/root", []string{"main section"}},
		{"roles", "roles", []string{list}},
		{"role", "roles/zue-admin", []string{"main section"}},
		{"quotas", "quotas", []string{list}},
		{"audit", "audit", []string{"main :is(tbody, .empty)"}},
	}
	if group == "" {
		return all
	}
	return append(all,
		consolePage{"group", "groups/" + group, []string{list}},
		consolePage{"group-settings", "groups/" + group + "/settings", []string{list}})
}

// visit opens each page, and checks its layout under a name with a prefix.
func (b *browser) visit(prefix string, pages ...consolePage) {
	b.t.Helper()
	for _, page := range pages {
		evaluate[string](b, `location.hash = %s`, "#/"+page.address)
		b.awaitFrames()
		for _, selector := range page.ready {
			b.see(selector)
		}
		b.checkLayout(prefix + page.name)
	}
}

func TestEmptyServer(t *testing.T) {
	t.Parallel()
	b := newBrowser(t, zuetest.Start(t).Addrs()[0], "")
	b.see("#headline", "One server")
	b.visit("empty-", pages("default", "")...)
	b.click("Users")
	b.see("#list", "No users", "zue-client user add")
	b.seeButtons()

	b.open("topics/default")
	b.see("#first-record")
	b.click("Produce a record")
	b.click("Produce")
	b.seeColumn("Value", "empty")
	b.seeNo("#first-record")

	for _, address := range []string{"nowhere", "topics/%E0%A4", "nodes/1", "constructor"} {
		b.open(address)
		b.see("h1", "Not found")
	}
	b.checkLayout("not-found")
}

// The examples for the first record work as they are, with and without users.
func TestFirstRecord(t *testing.T) {
	if _, err := exec.LookPath("kcat"); err != nil {
		harness.Missing(t, "kcat is not installed")
	}
	for user, options := range map[string][]zuetest.Option{"": nil, "root": {zuetest.User("root", password), zuetest.Nodes(3)}} {
		c := zuetest.Start(t, options...)
		b := newBrowser(t, c.Addrs()[0], user)
		example := func(language, text string) string {
			b.click(language)
			b.see("#first-record pre", text, c.Addrs()[0])
			return evaluate[string](b, `document.querySelector("#first-record pre").textContent`)
		}
		program := filepath.Join(t.TempDir(), "main.go")
		require.NoError(t, os.WriteFile(program, []byte(example("Go", "kgo.NewClient")), 0o666))
		example("Java", "KafkaProducer")
		b.checkLayout("first-record-java")
		example("Python", "confluent_kafka")
		t.Setenv("ZUE_PASSWORD", password)
		for _, command := range []string{example("kcat", "kcat -P"), example("curl", "curl "), "go run " + program} {
			harness.Command(t, "sh", "-ec", command)
		}
		b.seeNo("#first-record")
		b.open("topics/default")
		b.seeColumn("Value", `{"hello": "Go"}`, `{"hello": "curl"}`, `{"hello": "kcat"}`)
	}
}

func TestOverview(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	c.produceOrders(0, 29)
	c.commit("abandoned", "orders", 0, 0, 0)
	c.commit("finished", "orders", 10, 10, 10)
	c.load(10)
	reader := newKafkaClient(t, c.Addrs(), kgo.ConsumeTopics("default"))
	go func() {
		for reader.PollFetches(t.Context()).Err0() == nil {
		}
	}()
	b := c.browse("root")
	b.see("#headline", "3 of 3 nodes healthy")
	b.see("#healthy", "healthy")
	b.see(".tiles", "Topics\n2", "Nodes\n3 of 3")
	b.seeColumn("Group", "abandoned", "finished")
	b.seeColumn("Status", "Stopped", "Up to date")
	b.see(cells("Behind by"), "days")
	b.seeColumn("Topic", "default", "orders")
	b.until(`/root\s+[1-9].*\t[1-9]/.test(document.querySelector("#busiest-users").innerText)`)
	b.until(`/writes [1-9].*\s+reads [1-9]/.test(document.querySelector("#charts figcaption b").innerText)`)

	center := evaluate[[]float64](b, `((r) => [r.x + r.width / 2, r.y + r.height / 2])(document.querySelector(".u-over").getBoundingClientRect())`)
	b.do(chromedp.MouseEvent("mouseMoved", center[0], center[1]))
	b.see(".tooltip", "writes", "reads", "B/s")
	b.checkLayout("overview-users")

	const brightness = `Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)[0])`
	b.until(brightness + " > 192")
	b.setColorScheme("dark")
	b.until(brightness + " < 64")
	b.until(`document.querySelector("#logo img").naturalWidth > 0 && document.querySelector("[rel=icon]").href.endsWith("logo.svg")`)

	// On a phone, the pages are behind a button.
	b.do(chromedp.EmulateViewport(400, 900))
	b.seeNo("#pages")
	b.click("Menu")
	b.checkLayout("menu")
	b.do(chromedp.EmulateViewport(400, 900))
	b.click("Clients")
	b.see("tbody tr", "root", "kgo", "kafka")
	b.seeNo("#pages")
}

// These functions decide what the console claims, and their rare cases are slow to produce with a real cluster.
func TestCalculations(t *testing.T) {
	b := newBrowser(t, zuetest.Start(t).Addrs()[0], "")
	call := func(module, expression string) string {
		return evaluate[string](b, `import(%s).then((m) => String(`+expression+`))`, b.base+module)
	}
	// A leader of another version may report no status, or one that this console does not know.
	for _, group := range []string{`lag: 0`, `lag: 0, status: "of_the_future"`} {
		require.Equal(t, "Unknown", call("lag.js", `m.groupStatus({`+group+`})[0][1].textContent`), group)
	}
	require.Equal(t, `node 2: it failed (a: b),run "x: y"`, call("overview.js", `m.splitRemedy('node 2: it failed (a: b): run "x: y"')`))
	require.Equal(t, "nodes 1, 2: it failed", call("overview.js", `m.splitRemedy("nodes 1, 2: it failed")`))

	// A follower's sample comes after the leader's. It must not make the current rate 0, and its reads count too.
	require.Equal(t, "7,3", call("overview.js", `((p) => [p.records_per_second, p.read_records_per_second])(m.clusterSamples([
		[{ time_ms: 19e3, records_per_second: 7, read_records_per_second: 1 }],
		[{ time_ms: 21e3, records_per_second: 0, read_records_per_second: 2 }]], 22e3).at(-1))`))

	// The check of accessibility can fail.
	evaluate[bool](b, `(document.querySelector("main").append(document.createElement("button")), true)`)
	require.NotEmpty(t, b.accessibilityFaults())
}

func TestTransactions(t *testing.T) {
	c := startCluster(t)
	producer := newKafkaClient(t, c.Addrs(), kgo.TransactionalID(".."))
	begin := func() {
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(t.Context(), order(0)).FirstErr())
	}
	begin()
	b := c.browse("root")
	b.click("Transactions")
	b.see("tbody tr", "..", "Open", "orders 0")
	b.see(".facts", "Open\n1")
	b.checkLayout("transactions")
	b.open("topics/orders")
	b.see("main .note", "holds back newer records")
	b.checkLayout("records-held-back")
	b.click("Download results")
	b.click("Download")
	b.see("#notice", "not in the file")
	b.click("open transaction")

	// The confirmation is for the transaction that the operator has seen, and not for the producer's next one.
	b.click("Abort ..")
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryCommit))
	b.see("#list", "No open transactions")
	begin()
	b.see("#list", "1 open transaction")
	b.click("Abort")
	b.see("dialog .problem", "has ended")
	b.click("Cancel")

	b.click("Abort ..")
	b.click("Abort")
	b.see("#notice", "Aborted")
	b.see("#list", "No open transactions")
	require.Error(t, producer.EndTransaction(t.Context(), kgo.TryCommit))
}

// startDemo runs "zue-server dev --demo", and returns its address.
func startDemo(t *testing.T, flags ...string) (*harness.Process, string) {
	dev := harness.Start(t, exec.Command(harness.Server, append([]string{"dev", "--demo", "--port", "0"}, flags...)...))
	var started struct{ Address string }
	require.NoError(t, json.Unmarshal([]byte(dev.Await(`\{"address".*\}`)[0]), &started))
	return dev, started.Address
}

func TestDemo(t *testing.T) {
	t.Parallel()
	_, address := startDemo(t)
	b := newBrowser(t, address, "")
	b.see("#lagging tr", "nightly-export", "Stopped")
	b.see("#lagging tr", "analytics")
	b.see("#busiest-users", "billing-1")

	// The dead letters are one click away, with their reasons, and can be sent back.
	b.until(visible+`.some((e) => (e.click(), true))`, "#lagging a.badge")
	b.see("#records tr", "Failed", "Rejected by a worker", "emails/", `"to":`)
	b.see("#records tr", "Failed", "Out of delivery attempts")
	b.checkLayout("demo-dead-letters")
	b.until(visible+`.some((e) => (e.click(), true))`, "#failed .primary")
	b.checkLayout("demo-send-back")
	b.click("Send back")
	b.see("#notice", "Sent back")
	b.click("Dismiss")
	b.seeNo("#notice")
	b.see("#records tr", "Cleared")

	for text, title := range map[string]string{"emails": "emails", "ANALY": "analytics", "ts-val": "payments-value", "standb": "Standbys"} {
		evaluate[bool](b, `dispatchEvent(new KeyboardEvent("keydown", { key: "k", ctrlKey: true }))`)
		b.press(text + kb.Enter)
		b.until(`document.querySelector("h1").textContent === %s`, title)
	}
	b.fill("#jump input", "mail")
	b.see("#destinations", "emails-dead-letters", "mailer")
	b.checkLayout("demo-jump")
	b.press(kb.ArrowDown + kb.Enter)
	b.see("h1", "mailer")

	b.open("topics/payments?filter=" + `has(value.currency)`)
	b.see("#records tr", "schema")
	b.visit("demo-", pages("orders", "analytics")[:12]...)
	b.visit("demo-", pages("orders", "analytics")[20:]...)
}

var picture = flag.String("picture", "", "file for the picture of TestPicture")

// TestPicture saves README.md's picture of the console. It takes minutes, so that the charts have a history.
func TestPicture(t *testing.T) {
	if *picture == "" {
		t.Skip("needs -picture")
	}
	// t.TempDir is in memory, which would flatter the latency.
	dir, err := os.MkdirTemp("/var/tmp", "zue-picture-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	// The first start writes and consumes the shop's history, which would be a spike in the charts.
	first, _ := startDemo(t, "--dir", dir)
	<-time.After(20 * time.Second)
	require.NoError(t, first.End(syscall.SIGINT))
	_, address := startDemo(t, "--dir", dir)
	<-time.After(5 * time.Minute)

	b := newBrowser(t, address, "")
	b.do(chromedp.EmulateViewport(1400, 812, chromedp.EmulateScale(1.5)))
	b.see("#lagging", "Falling behind")
	b.see("#charts figcaption b", "KiB")
	b.awaitFrames()
	png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(*picture, png, 0o666))
}
