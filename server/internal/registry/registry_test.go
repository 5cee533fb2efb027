package registry

import (
	"context"
	"crypto/sha256"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// fixture is a registry whose topic is a slice.
type fixture struct {
	*State
	t      testing.TB
	parser *Parser
	by     Author
	log    []batch.Record
}

func newFixture(t testing.TB) *fixture {
	return &fixture{State: newState(), t: t, parser: NewParser(), by: Author{MaxMemory: 128 << 20}}
}

func (f *fixture) apply(r batch.Record) {
	it, err := decode(string(r.Key), r.Value)
	require.NoError(f.t, err)
	it.applyTo(f.State)
}

func (f *fixture) commit(c Change, err error) error {
	if err != nil {
		return err
	}
	for _, it := range c.items {
		f.log = append(f.log, encode(it))
		f.apply(encode(it))
	}
	return nil
}

func (f *fixture) set(subject string, s api.SchemaSettings) {
	require.NoError(f.t, f.commit(f.Alter(api.SchemaSettingsChange{Subject: subject, SchemaSettings: s, Force: true}, f.by)))
}

func registration(subject, text string, references ...api.SchemaReference) api.Registration {
	return api.Registration{Subject: subject, SchemaDefinition: api.SchemaDefinition{Text: text, References: references}}
}

func (f *fixture) candidate(r api.Registration) *Candidate {
	c, err := f.Resolve(r)
	require.NoError(f.t, err)
	require.NoError(f.t, f.parser.Canonicalize(f.t.Context(), "", c))
	return c
}

func (f *fixture) compatible(c *Candidate) bool {
	for _, comparison := range f.Comparisons(c, nil) {
		old, err := f.Bundle(comparison.Old)
		require.NoError(f.t, err)
		_, err = f.parser.Compare(f.t.Context(), "", c, comparison, old)
		require.NoError(f.t, err)
	}
	return len(f.Comparisons(c, nil)) == 0
}

func (f *fixture) register(r api.Registration) error {
	c := f.candidate(r)
	require.True(f.t, f.compatible(c))
	return f.commit(f.Register(c, f.by))
}

// enum returns a schema that can read those whose symbols are a subset of its own.
func enum(letters string) string {
	return `{"type":"enum","name":"E","symbols":["` + strings.Join(strings.Split(letters, ""), `","`) + `"]}`
}

func TestLevels(t *testing.T) {
	f := newFixture(t)
	f.set("a", api.SchemaSettings{Compatibility: "NONE"})
	require.NoError(t, f.register(registration("a", enum("ab"))))
	require.NoError(t, f.register(registration("a", enum("bc"))))
	for name, want := range map[string]string{
		"NONE": "z b c cb bcd abc", "BACKWARD": "cb bcd abc", "BACKWARD_TRANSITIVE": "abc",
		"FORWARD": "b c cb", "FORWARD_TRANSITIVE": "b", "FULL": "cb", "FULL_TRANSITIVE": "",
	} {
		f.set("a", api.SchemaSettings{Compatibility: name})
		var accepted []string
		for _, letters := range strings.Fields("z b c cb bcd abc") {
			if f.compatible(f.candidate(registration("a", enum(letters)))) {
				accepted = append(accepted, letters)
			}
		}
		require.Equal(t, want, strings.Join(accepted, " "), name)
	}
}

func TestChangesDuringARegistration(t *testing.T) {
	f := newFixture(t)
	require.NoError(t, f.register(registration("a", enum("a"))))
	overtaken := f.candidate(registration("a", enum("ab")))
	referrer := f.candidate(registration("b", `["E"]`, api.SchemaReference{Name: "E", Subject: "a", Version: 1}))
	require.True(t, f.compatible(overtaken))
	require.NoError(t, f.commit(f.Delete(api.SubjectDeletion{Subject: "a"})))
	require.NoError(t, f.commit(f.Delete(api.SubjectDeletion{Subject: "a", Permanent: true})))
	require.NoError(t, f.register(registration("a", enum("z"))))

	change, err := f.Register(overtaken, f.by)
	require.NoError(t, err)
	require.True(t, change.Empty())
	require.Len(t, change.Pending, 1)
	require.ErrorIs(t, f.commit(f.Register(referrer, f.by)), errChanged)
}

func TestHiddenReferenceIsRefused(t *testing.T) {
	f := newFixture(t)
	shared := api.SchemaReference{Name: "E", Subject: "e", Version: 1}
	middle := api.SchemaReference{Name: "M", Subject: "m", Version: 1}
	require.NoError(t, f.register(registration("e", enum("a"))))
	require.NoError(t, f.register(registration("e", enum("ab"))))
	require.NoError(t, f.register(registration("m", `{"type":"record","name":"M","fields":[]}`, shared)))
	require.NoError(t, f.register(registration("top", `["M","E"]`, middle, shared)))
	shared.Version = 2
	require.ErrorContains(t, f.register(registration("top", `["M","E"]`, middle, shared)), "stands for both")
}

// contents returns each version with all its texts.
func (f *fixture) contents() map[versionKey]api.Schema {
	all := map[versionKey]api.Schema{}
	for _, versions := range f.Subjects() {
		for _, v := range versions {
			b, err := f.Bundle(v)
			require.NoError(f.t, err)
			all[v.versionKey()], err = b.Expand()
			require.NoError(f.t, err)
		}
	}
	return all
}

// changeRandomly tries a change, which may be refused.
func (f *fixture) changeRandomly(rng *rand.Rand) {
	r := registration(fmt.Sprint("enum", rng.IntN(2)), enum("abcd"[rng.IntN(4):]))
	if latest := Latest(f.subjects[r.Subject]); latest != nil && rng.IntN(3) == 0 {
		r = registration("union", `["E"]`, api.SchemaReference{Name: "E", Subject: r.Subject, Version: latest.Number})
	}
	deletion := api.SubjectDeletion{Subject: r.Subject, Permanent: rng.IntN(2) == 0}
	switch rng.IntN(5) {
	case 0:
		_ = f.register(r)
	case 1:
		r.ID, r.Version = 1+rng.Int32N(f.MaxID()+1), rng.Int32N(4)
		f.set("", api.SchemaSettings{Mode: api.ModeImport})
		_ = f.register(r)
		f.set("", api.SchemaSettings{Mode: api.ModeReadWrite})
	case 2:
		deletion.Version = new(1 + rng.Int32N(4))
		fallthrough
	default:
		_ = f.commit(f.Delete(deletion))
	}
}

func TestIDsKeepTheirMeaningAndCompactionChangesNothing(t *testing.T) {
	for seed := range uint64(100) {
		rng, f := rand.New(rand.NewPCG(seed, 0)), newFixture(t)
		f.set("", api.SchemaSettings{Compatibility: "NONE"})
		meanings := map[int32]string{}
		for range 100 {
			f.changeRandomly(rng)
			for _, s := range f.contents() {
				meaning := fmt.Sprint(s.Text, s.Imports)
				require.Contains(t, []string{"", meaning}, meanings[s.ID], "seed %d", seed)
				meanings[s.ID] = meaning
			}
		}
		last, other := map[string]int{}, newFixture(t)
		for i, r := range f.log {
			last[string(r.Key)] = i
		}
		var unseen backlog
		for i, r := range f.log {
			if last[string(r.Key)] == i || rng.IntN(2) == 0 {
				it, _ := decode(string(r.Key), r.Value)
				unseen.add(it)
			}
			if i == len(f.log)-1 || rng.IntN(20) == 0 {
				unseen.applyTo(other.State)
			}
		}
		require.Equal(t, f.contents(), other.contents(), "seed %d", seed)
		require.Equal(t, f.ids, other.ids)
		require.Equal(t, f.memory, other.memory)
	}
}

func TestIDsDoNotRunOut(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 0))
	var ids idRange
	for range 100 {
		next := ids.after(rng.Uint64())
		require.Greater(t, next.Max, ids.Max+50_000)
		ids = next
	}
	f := newFixture(t)
	require.NoError(t, f.commit(f.Alter(api.SchemaSettingsChange{MaxID: math.MaxInt32 - 1}, f.by)))
	f.by.BootstrapID = 7
	require.NoError(t, f.register(registration("a", `"int"`)))
	require.ErrorContains(t, f.register(registration("a", `"long"`)), "the highest id")
}

// A salvage can lose an erasure together with the version that took the number, so that the erased version comes back.
func TestReferenceNeverResolvesToAnotherSchema(t *testing.T) {
	f := newFixture(t)
	require.NoError(t, f.register(registration("e", enum("a"))))
	erased := slices.Clone(f.log)
	require.NoError(t, f.commit(f.Delete(api.SubjectDeletion{Subject: "e"})))
	require.NoError(t, f.commit(f.Delete(api.SubjectDeletion{Subject: "e", Permanent: true})))
	require.NoError(t, f.register(registration("e", enum("b"))))
	require.NoError(t, f.register(registration("list", `["E"]`, api.SchemaReference{Name: "E", Subject: "e", Version: 1})))
	for _, r := range erased {
		f.apply(r)
	}
	b, err := f.Bundle(Latest(f.subjects["list"]))
	require.NoError(t, err)
	_, err = b.Expand()
	require.ErrorContains(t, err, "now stands for another schema")
}

func TestOneUserCannotFillTheRegistry(t *testing.T) {
	f := newFixture(t)
	f.by = Author{User: "greedy", MaxMemory: 10_000}
	var err error
	for i := 0; err == nil && i < 100; i++ {
		err = f.register(registration(fmt.Sprint(i), `"int"`))
	}
	require.ErrorIs(t, err, errcode.RegistryFull)
	require.InDelta(t, 7400, f.memory, 200)
	f.by.User = "other"
	require.NoError(t, f.register(registration("a", `"long"`)))
}

func heapBytes() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// fill registers n schemas of 2 KB, each in its own subject. To save time, they differ only in their digests.
func (f *fixture) fill(n int) {
	var fields []string
	for i := range 30 {
		fields = append(fields, fmt.Sprintf(`{"name":"f%x","type":["null","string"],"default":null}`,
			uint64(i+1)*0x9e3779b97f4a7c15))
	}
	c := f.candidate(registration("", `{"type":"record","name":"R","fields":[`+strings.Join(fields, ",")+`]}`))
	require.Greater(f.t, c.schema.TextBytes, int32(2000))
	for i := range n {
		c.request.Subject = fmt.Sprintf("some.team.topic%d-value", i)
		c.schema.Digest = sha256.Sum256([]byte(c.request.Subject))
		c.schema.Normalized = sha256.Sum256(c.schema.Digest[:])
		change, err := f.Register(c, f.by)
		require.NoError(f.t, err)
		for _, it := range change.items {
			f.apply(encode(it))
		}
	}
}

func TestMemory(t *testing.T) {
	f, before := newFixture(t), heapBytes()
	f.fill(100_000)
	heap := heapBytes() - before
	t.Logf("100,000 schemas: %d MiB on the heap, %d MiB accounted", heap>>20, f.memory>>20)
	require.Len(t, f.uses, 100_000)
	require.InEpsilon(t, heap, f.memory, 0.15)
}

// A registration looks at the versions that may have its schema, not at all versions of its subject.
func TestRegistrationSkipsOtherVersions(t *testing.T) {
	f := newFixture(t)
	f.set("a", api.SchemaSettings{Compatibility: "NONE"})
	fixed := func(size int) string { return fmt.Sprintf(`{"type":"fixed","name":"F","size":%d}`, size) }
	for size := 1; size <= 100; size++ {
		require.NoError(t, f.register(registration("a", fixed(size))))
	}
	require.Empty(t, f.similar(f.candidate(registration("a", fixed(101)))))
	for _, text := range []string{fixed(7), `{"size":7,"name":"F","type":"fixed"}`} {
		c := f.candidate(registration("a", text))
		require.Equal(t, []*Version{f.subjects["a"][6]}, slices.Compact(f.similar(c)))
		require.EqualValues(t, 7, f.Existing(c).Number)
	}
}

func BenchmarkLookupByID(b *testing.B) {
	f := newFixture(b)
	f.fill(100_000)
	b.ReportAllocs()
	for b.Loop() {
		uses, _ := f.Uses(1+rand.Int32N(100_000), "")
		_, _ = Bundle{Version: uses[0]}.Expand()
	}
}

func TestUsersTakeTurnsAtTheParser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, order := NewParser(), make(chan string, 3)
		leave, err := p.enter(t.Context(), "greedy")
		require.NoError(t, err)
		for _, owner := range []string{"greedy", "greedy", "other"} {
			go func() {
				leave, _ := p.enter(context.Background(), owner)
				order <- owner
				leave()
			}()
			synctest.Wait()
		}
		require.Empty(t, order)
		leave()
		require.Equal(t, "other", <-order)
		synctest.Wait()
	})
}

// goldenRecords pin the format. The digest is that of the Avro schema "int".
var goldenRecords = [][2]string{
	{"ids", `{"max":6,"bootstrap_id":9}`},
	{"schema/7", `{"digest":"a4c5271d2ed145f012c758967b93c2948c7445643ad5a2d8d57a759dc3f3ccd3",` +
		`"normalized":"a4c5271d2ed145f012c758967b93c2948c7445643ad5a2d8d57a759dc3f3ccd3","type":"AVRO",` +
		`"zstd":"KLUv/SAFKQAAImludCI=","metadata":"{\"sensitive\":[\"x\"]}","owner":"u","bytes":5}`},
	{"version/2/a/b", `{"id":7,"deleted":true,"owner":"u"}`},
	{"version/3/a/b", `{}`},
	{"settings/a/b", `{"compatibility":"FULL","normalize":true,"mode":"IMPORT","owner":"u"}`},
}

func TestGoldenRecords(t *testing.T) {
	f := newFixture(t)
	for _, golden := range goldenRecords {
		r := batch.Record{Key: []byte(golden[0]), Value: []byte("\x01" + golden[1])}
		it, err := decode(golden[0], r.Value)
		require.NoError(t, err)
		require.Equal(t, r, encode(it))
		f.apply(r)
		_, err = decode(golden[0], []byte("\x02"+golden[1]))
		require.ErrorIs(t, err, ErrFormat)
	}
	v, err := f.Lookup(f.candidate(registration("a/b", `"int"`)), true)
	require.NoError(t, err)
	require.Equal(t, `"int"`, f.contents()[v.versionKey()].Text)
}

func FuzzRecord(f *testing.F) {
	for _, golden := range goldenRecords {
		f.Add(golden[0], []byte("\x01"+golden[1]))
	}
	f.Fuzz(func(t *testing.T, key string, value []byte) {
		it, err := decode(key, value)
		if err != nil {
			require.ErrorIs(t, err, ErrFormat)
			return
		}
		s, v := newState(), &Version{Subject: "a", Number: 1, ID: 7}
		it.applyTo(s)
		v.applyTo(s)
		if len(s.subjects) > 0 {
			b, _ := s.Bundle(v)
			_, _ = b.Expand()
		}
	})
}

// A newer follower may forward a setting that this leader does not know. The leader must not report success for it.
func TestUnknownSettingIsRefused(t *testing.T) {
	f := newFixture(t)
	_, err := f.Alter(api.SchemaSettingsChange{Unset: []string{"mode", "later"}}, f.by)
	require.ErrorContains(t, err, "upgrade all nodes")
}
