package jsonschema

import (
	"maps"
	"math"
	"math/big"
	"slices"
	"strconv"
	"strings"

	lib "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/zue-log/zue/internal/schema/format"
)

// The direction of a limit is the result of comparing a value beyond the limit with the limit.
const (
	lower = -1
	upper = 1
)

// limit is a keyword that bounds a number or a length.
type limit struct {
	keyword   string
	rule      string
	types     typeSet
	direction int
	of        func(*lib.Schema) *big.Rat
}

var limits = []limit{
	{"minimum", "MINIMUM", typeNumber, lower, func(s *lib.Schema) *big.Rat { return s.Minimum }},
	{"maximum", "MAXIMUM", typeNumber, upper, func(s *lib.Schema) *big.Rat { return s.Maximum }},
	{"exclusiveMinimum", "EXCLUSIVE_MINIMUM", typeNumber, lower,
		func(s *lib.Schema) *big.Rat { return s.ExclusiveMinimum }},
	{"exclusiveMaximum", "EXCLUSIVE_MAXIMUM", typeNumber, upper,
		func(s *lib.Schema) *big.Rat { return s.ExclusiveMaximum }},
	{"minLength", "MIN_LENGTH", typeString, lower, func(s *lib.Schema) *big.Rat { return rat(s.MinLength) }},
	{"maxLength", "MAX_LENGTH", typeString, upper, func(s *lib.Schema) *big.Rat { return rat(s.MaxLength) }},
	{"minItems", "MIN_ITEMS", typeArray, lower, func(s *lib.Schema) *big.Rat { return rat(s.MinItems) }},
	{"maxItems", "MAX_ITEMS", typeArray, upper, func(s *lib.Schema) *big.Rat { return rat(s.MaxItems) }},
	{"minProperties", "MIN_PROPERTIES", typeObject, lower,
		func(s *lib.Schema) *big.Rat { return rat(s.MinProperties) }},
	{"maxProperties", "MAX_PROPERTIES", typeObject, upper,
		func(s *lib.Schema) *big.Rat { return rat(s.MaxProperties) }},
}

func rat(count *int) *big.Rat {
	if count == nil {
		return nil
	}
	return new(big.Rat).SetInt64(int64(*count))
}

func arithmeticSteps(number *big.Rat) int {
	return 8 + (number.Num().BitLen()+number.Denom().BitLen())/8
}

func decimal(number *big.Rat) string {
	digits, _ := number.FloatPrec()
	return number.FloatString(digits)
}

// tightest returns the strictest value that the facts have for the limit, or nil.
func (l limit) tightest(known facts) *big.Rat {
	var tightest *big.Rat
	for _, fact := range known {
		value := l.of(fact.source)
		if value == nil && fact.source.DraftVersion == 4 {
			// In draft 4, an exclusive limit is written as a minimum or a maximum with a flag.
			switch l.keyword {
			case "minimum":
				value = fact.source.ExclusiveMinimum
			case "maximum":
				value = fact.source.ExclusiveMaximum
			}
		}
		if value != nil && (tightest == nil || tightest.Cmp(value) == l.direction) {
			tightest = value
		}
	}
	return tightest
}

func (l limit) check(reader *node, known facts) problems {
	wanted := l.of(reader.source)
	if wanted == nil {
		return nil
	}
	written := l.tightest(known)
	if reader.source.DraftVersion == 4 && l.types == typeNumber {
		// Draft 4 has one keyword for inclusive and exclusive limits, so the writer may have either.
		isTighter := func(other limit) bool {
			value := other.tightest(known)
			return other.types == l.types && other.direction == l.direction && value != nil &&
				wanted.Cmp(value) == l.direction
		}
		if slices.ContainsFunc(limits, isTighter) {
			return nil
		}
	}
	if written == nil {
		return added(l.rule, l.keyword, decimal(wanted))
	}
	if written.Cmp(wanted) != l.direction {
		return nil
	}
	if l.direction == lower {
		return changed(l.rule+"_INCREASED", l.keyword, decimal(wanted), decimal(written))
	}
	return changed(l.rule+"_DECREASED", l.keyword, decimal(wanted), decimal(written))
}

// emptyRanges returns those of the types for which a lower limit is above an upper limit.
func emptyRanges(known facts, types typeSet) typeSet {
	var empty typeSet
	for _, low := range limits {
		if low.direction != lower || low.types&types == 0 || low.tightest(known) == nil {
			continue
		}
		for _, high := range limits {
			if high.direction != upper || high.types != low.types || high.tightest(known) == nil {
				continue
			}
			order := low.tightest(known).Cmp(high.tightest(known))
			if order > 0 || order == 0 && strings.Contains(low.keyword+high.keyword, "exclusive") {
				empty |= low.types
			}
		}
	}
	return empty
}

func added(rule, keyword, wanted string) problems {
	return changed(rule+"_ADDED", keyword, wanted, "none")
}

func changed(rule, keyword, wanted, written string) problems {
	return problem(rule, "/"+keyword, "the reader's schema has %s %.100s, but the writer's schema has %.100s",
		keyword, wanted, written)
}

// checkKeywords compares each keyword with the same keyword of the writer. Like Confluent, it does not derive one
// keyword from another, such as a maxLength from an enum. Here and in the rules below, all facts are opKeywords.
func (c *comparison) checkKeywords(reader *node, known facts) problems {
	types := known.types()
	if missing := types &^ reader.types; missing != 0 {
		rule := "TYPE_CHANGED"
		if missing == typeFraction {
			rule = "TYPE_NARROWED"
		} else if types != typeAny && reader.types&^types == 0 && typesByName[reader.types.String()] != reader.types {
			rule = "SUM_TYPE_NARROWED" // from a list of types to a shorter list
		}
		c.spend(32)
		return problem(rule, "",
			"the reader's schema allows %v, but the writer's schema allows %v", reader.types, types)
	}
	for _, fact := range known {
		c.spend(reader.steps + fact.steps + reader.limitSteps + fact.limitSteps)
	}
	if !c.spend(reader.steps) {
		return nil
	}
	found := c.checkEnum(reader, known)
	if types&typeString != 0 {
		found.add(checkPattern(reader.pattern, known))
	}
	if types&typeNumber != 0 {
		found.add(checkMultipleOf(reader.source.MultipleOf, known))
	}
	if types&typeArray != 0 {
		found.add(c.checkItems(reader, known))
		found.add(c.checkContains(reader, known))
	}
	if types&typeObject != 0 {
		found.add(c.checkObject(reader, known))
	}
	for _, l := range limits {
		if types&l.types != 0 {
			found.add(l.check(reader, known))
		}
	}
	return found
}

// commonValues returns the values that are in all enums of the facts, or nil if there is no enum.
func (c *comparison) commonValues(known facts) map[string]any {
	var common map[string]any
	for _, fact := range known {
		if fact.enum == nil || !c.spend(fact.steps+len(fact.enum)) {
			continue
		}
		if common == nil {
			common = maps.Clone(fact.enum)
		}
		maps.DeleteFunc(common, func(key string, _ any) bool {
			_, ok := fact.enum[key]
			return !ok
		})
	}
	return common
}

func (c *comparison) checkEnum(reader *node, known facts) problems {
	if reader.enum == nil {
		return nil
	}
	written := c.commonValues(known)
	if written == nil {
		return problem("TYPE_CHANGED", "",
			"the reader's schema has an enum or a const, but the writer's schema has none")
	}
	var missing []string
	for key := range written {
		if _, ok := reader.enum[key]; !ok {
			missing = append(missing, key)
		}
	}
	if len(missing) == 0 {
		return nil
	}
	rule := "ENUM_ARRAY_CHANGED"
	if len(written)-len(missing) == len(reader.enum) {
		rule = "ENUM_ARRAY_NARROWED"
	}
	example := appendJSON(nil, written[slices.Min(missing)])
	c.spend(len(example))
	return problem(rule, "/enum", "the writer's schema allows %.100s, but the reader's schema does not", example)
}

func checkPattern(wanted *pattern, known facts) problems {
	if wanted == nil {
		return nil
	}
	found := added("PATTERN", "pattern", wanted.text)
	for _, fact := range known {
		if fact.pattern == nil {
			continue
		}
		if fact.pattern.text == wanted.text {
			return nil
		}
		found = changed("PATTERN_CHANGED", "pattern", wanted.text, fact.pattern.text)
	}
	return found
}

func checkMultipleOf(wanted *big.Rat, known facts) problems {
	if wanted == nil {
		return nil
	}
	found := added("MULTIPLE_OF", "multipleOf", decimal(wanted))
	for _, fact := range known {
		written := fact.source.MultipleOf
		if written == nil {
			continue
		}
		ratio := new(big.Rat).Quo(written, wanted)
		if ratio.IsInt() {
			return nil
		}
		rule := "MULTIPLE_OF_CHANGED"
		if ratio.Inv(ratio).IsInt() {
			rule = "MULTIPLE_OF_EXPANDED"
		}
		found = changed(rule, "multipleOf", decimal(wanted), decimal(written))
	}
	return found
}

func (c *comparison) checkItems(reader *node, known facts) problems {
	var found problems
	writerLength := 0
	for _, fact := range known {
		writerLength = max(writerLength, len(fact.tuple))
	}
	length := max(writerLength, len(reader.tuple))
	for i := 0; i < length && c.spend(4+len(known)); i++ {
		m := member{noun: "item", inReader: i < len(reader.tuple), inWriter: i < writerLength}
		written := known.collect(func(fact *node) *node { return fact.item(i) })
		found.add(c.under("/items/"+strconv.Itoa(i), c.checkMember(m, reader.item(i), written)))
	}
	written := known.collect(func(fact *node) *node { return fact.rest })
	if len(reader.tuple) > 0 || c.forbids(reader.rest) {
		found.add(c.under("/additionalItems", c.checkAdditional("items", reader.rest, written)))
	} else if rest := c.check(reader.rest, written...); len(rest) > 0 && len(written) == 0 {
		found.add(problem("SCHEMA_ADDED", "/items", "the reader's schema restricts items, but the writer's schema does not"))
	} else {
		found.add(c.under("/items", rest))
	}
	if reader.unique && !slices.ContainsFunc(known, func(fact *node) bool { return fact.unique }) {
		found.add(changed("UNIQUE_ITEMS_ADDED", "uniqueItems", "true", "false"))
	}
	return found
}

// containsRange returns how many items must match "contains".
func containsRange(s *lib.Schema) (least, most int) {
	least, most = 1, math.MaxInt
	if s.MinContains != nil {
		least = *s.MinContains
	}
	if s.MaxContains != nil {
		most = *s.MaxContains
	}
	return least, most
}

func (c *comparison) checkContains(reader *node, known facts) problems {
	if reader.contains == nil {
		return nil
	}
	least, most := containsRange(reader.source)
	enough, fewEnough := least == 0, most == math.MaxInt
	for _, fact := range known {
		if fact.contains != nil {
			writtenLeast, writtenMost := containsRange(fact.source)
			enough = enough || writtenLeast >= least && c.implies(facts{fact.contains}, reader.contains)
			fewEnough = fewEnough || writtenMost <= most && c.implies(facts{reader.contains}, fact.contains)
		}
	}
	if enough && fewEnough {
		return nil
	}
	return problem(format.Undecided, "/contains",
		"the writer's schema does not guarantee the number of matching items that the reader's schema demands")
}
