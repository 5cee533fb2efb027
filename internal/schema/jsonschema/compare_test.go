package jsonschema

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/zue-log/zue/internal/schema/format"
)

// evolutions has an old schema, a new schema that can read it, and the first problem in the opposite direction.
var evolutions = [][3]string{
	{`false`, `true`, "TYPE_CHANGED #"},
	{`{type:integer}`, `{type:number}`, "TYPE_NARROWED #"},
	{`{type:string}`, `{type:[string,"null"]}`, "TYPE_CHANGED #"},
	{`{type:[string,array]}`, `{type:[string,array,"null"]}`, "SUM_TYPE_NARROWED #"},
	{`{type:[string,"null"]}`, `{anyOf:[{type:"null"},{type:string}]}`, ""},
	{`{format:email,title:a,default:1}`, `{format:uri,description:b}`, ""},
	{`{maxLength:1}`, `{maxLength:2}`, "MAX_LENGTH_DECREASED #/maxLength"},
	{`{minItems:1}`, `{}`, "MIN_ITEMS_ADDED #/minItems"},
	{`{minimum:9007199254740993}`, `{minimum:9007199254740992}`, "MINIMUM_INCREASED #/minimum"},
	{`{D4,maximum:1,exclusiveMaximum:true}`, `{D4,maximum:1}`, "EXCLUSIVE_MAXIMUM_ADDED #/exclusiveMaximum"},
	{`{D4,maximum:1}`, `{D4,maximum:2,exclusiveMaximum:true}`, "MAXIMUM_DECREASED #/maximum"},
	{`{multipleOf:0.1}`, `{multipleOf:0.01}`, "MULTIPLE_OF_EXPANDED #/multipleOf"},
	{`{pattern:"(?=a)"}`, `{}`, "PATTERN_ADDED #/pattern"},
	{`{enum:[10,a]}`, `{enum:[a,b,1.0e1]}`, "ENUM_ARRAY_NARROWED #/enum"},
	{`{const:{title:a}}`, `{enum:[{title:a},{title:b}]}`, "ENUM_ARRAY_NARROWED #/enum"},
	{`{properties:{title:{type:string}}}`, `{}`, "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL #/properties/title"},
	{`{properties:{a:{title:x}}}`, `{}`, ""},
	{`{CLOSED}`, `{CLOSED,properties:{a:{}}}`, "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL #/properties/a"},
	{`{CLOSED}`, `{}`, "ADDITIONAL_PROPERTIES_REMOVED #/additionalProperties"},
	{`{additionalProperties:{type:string}}`, `{}`, "ADDITIONAL_PROPERTIES_NARROWED #/additionalProperties"},
	{`{CLOSED,patternProperties:{"^a":{type:string}}}`, `{CLOSED,patternProperties:{"^a":{type:string},"^b":{const:1}}}`,
		"ADDITIONAL_PROPERTIES_REMOVED #/additionalProperties"},
	{`{patternProperties:{a:{type:string}}}`, `{patternProperties:{a:{type:string}},properties:{ab:{type:string}}}`, ""},
	{`{patternProperties:{"(?=a)":{const:1}},properties:{b:{}},required:[b]}`,
		`{patternProperties:{"(?=a)":{const:1}},properties:{b:{}}}`, "REQUIRED_ATTRIBUTE_ADDED #/required/b"},
	{`{properties:{a:{}}}`, `{properties:{a:{default:1}},required:[a]}`, ""},
	{`{}`, `{properties:{a:{$ref:"#/x",default:1}},required:[a],x:{}}`, ""},
	{`{not:{}}`, `{not:{properties:{a:{default:1}},required:[a]}}`, "NOT_TYPE_EXTENDED #/not"},
	{`{dependencies:{a:[b,c]}}`, `{D2020,dependentRequired:{a:[b]}}`, "DEPENDENCY_ARRAY_EXTENDED #/dependencies/a"},
	{`{dependencies:{a:{required:[b]}}}`, `{}`, "DEPENDENCY_SCHEMA_ADDED #/dependencies/a"},
	{`{propertyNames:{maxLength:1}}`, `{}`, "MAX_LENGTH_ADDED #/propertyNames/maxLength"},
	{`{items:{type:string}}`, `{}`, "SCHEMA_ADDED #/items"},
	{`{items:[{},{const:1}]}`, `{items:[{}]}`, "ITEM_ADDED_TO_OPEN_CONTENT_MODEL #/items/1"},
	{`{items:[{}],additionalItems:false}`, `{D2020,prefixItems:[{},{}],items:false}`,
		"ITEM_REMOVED_FROM_CLOSED_CONTENT_MODEL #/items/1"},
	{`{uniqueItems:true}`, `{}`, "UNIQUE_ITEMS_ADDED #/uniqueItems"},
	{`{contains:{type:integer}}`, `{contains:{type:number}}`, "UNDECIDED #/contains"},
	{`{allOf:[{type:string},{minLength:1}]}`, `{type:string,minLength:1}`, ""},
	{`{oneOf:[{required:[a]},{required:[b]}]}`, `{oneOf:[{required:[b]},{required:[a]}]}`, ""},
	{`{oneOf:[{type:number},{type:integer}]}`, `{anyOf:[{type:number},{type:integer}]}`, "COMBINED_TYPE_CHANGED #"},
	{`{type:object,required:[k],oneOf:[{properties:{k:{const:1}}},{properties:{k:{const:2}}}]}`,
		`{type:object,required:[k],oneOf:[{properties:{k:{const:1}}},{properties:{k:{const:2}}},{properties:{k:{const:3}}}]}`,
		"SUM_TYPE_NARROWED #"},
	{`{oneOf:[{CLOSED,properties:{a:{}}},{CLOSED,properties:{b:{}}}]}`,
		`{oneOf:[{CLOSED,properties:{a:{},c:{}}},{CLOSED,properties:{b:{}}}]}`, "COMBINED_TYPE_SUBSCHEMAS_CHANGED #"},
	{`{if:{required:[a]},then:{required:[b,c]}}`, `{if:{required:[a]},then:{required:[b]}}`,
		"REQUIRED_ATTRIBUTE_ADDED #/then/required/c"},
	{`{D2020,allOf:[{}],unevaluatedProperties:false}`, `{D2020,allOf:[{properties:{a:{}}}],unevaluatedProperties:false}`,
		"PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL #/properties/a"},
	{`{items:{$ref:"#"},maxItems:1}`, `{items:{$ref:"#"},maxItems:2}`, "MAX_ITEMS_DECREASED #/maxItems"},
	{`{D2020,$dynamicAnchor:a,items:{$dynamicRef:"#a"},maxItems:1}`, `{items:{$ref:"#"},maxItems:1}`, ""},
	// The proof for y assumes x, which then fails in a branch that is not needed. Property b must not use that proof.
	{`{properties:{a:{anyOf:[{$ref:"#/x"},{}]},b:{$ref:"#/y"}},x:{items:{$ref:"#/y"},maxItems:1},y:{items:{$ref:"#/x"}}}`,
		`{properties:{a:{anyOf:[{$ref:"#/x"},{}]},b:{$ref:"#/y"}},x:{items:{$ref:"#/y"},maxItems:2},y:{items:{$ref:"#/x"}}}`,
		"MAX_ITEMS_DECREASED #/properties/b/items/maxItems"},
}

func firstProblem(found []format.Incompatibility) string {
	if len(found) == 0 {
		return ""
	}
	return found[0].Type + " " + found[0].Path
}

func TestEvolutions(t *testing.T) {
	for _, c := range evolutions {
		older, newer := parse(t, c[0]), parse(t, c[1])
		assert.Empty(t, newer.CanRead(older), "%s reads %s", c[1], c[0])
		assert.Equal(t, c[2], firstProblem(older.CanRead(newer)), "%s reads %s", c[0], c[1])
	}
}

// Confluent accepts these changes, although the record is valid only before them.
func TestStricterThanConfluent(t *testing.T) {
	for _, c := range [][3]string{
		{`{type:integer}`, `{oneOf:[{type:integer},{type:number}]}`, `1`},
		{`{oneOf:[{required:[a]}]}`, `{oneOf:[{required:[a]},{required:[b]}]}`, `{a:1,b:1}`},
		{`{type:object}`, `{type:object,required:[a]}`, `{}`},
		{`{properties:{}}`, `{type:object,properties:{}}`, `1`},
		{`{patternProperties:{x:{}}}`, `{patternProperties:{x:{}},properties:{a:{type:string}}}`, `{a:1}`},
		{`{patternProperties:{x:{}}}`, `{patternProperties:{x:{type:string}}}`, `{x:1}`},
	} {
		older, newer := parse(t, c[0]), parse(t, c[1])
		_, err := older.Encode(nil, []byte(expand(c[2])), "")
		assert.NoError(t, err)
		_, err = newer.Encode(nil, []byte(expand(c[2])), "")
		assert.Error(t, err)
		assert.NotEmpty(t, newer.CanRead(older), c[1])
	}
}
