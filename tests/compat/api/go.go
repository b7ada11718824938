// Prints the exported API of the Go package in the current directory, one line for each name, field and method.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"log"
	"regexp"
)

var unexported = regexp.MustCompile(`\braftlock\.[a-z]\w*`)

func main() {
	pkg, err := importer.ForCompiler(token.NewFileSet(), "source", nil).Import(".")
	if err != nil {
		log.Fatal(err)
	}
	for _, name := range pkg.Scope().Names() {
		if !token.IsExported(name) {
			continue
		}
		switch object := pkg.Scope().Lookup(name).(type) {
		case *types.Const:
			if name == "Version" {
				fmt.Println("const", name, describe(object.Type()))
			} else {
				fmt.Println("const", name, describe(object.Type()), "=", object.Val().ExactString())
			}
		case *types.TypeName:
			printType(object)
		case *types.Func:
			fmt.Println("func", name, describe(object.Type()))
		default:
			fmt.Println("var", name, describe(object.Type()))
		}
	}
}

func printType(object *types.TypeName) {
	name := object.Name()
	if fields, ok := object.Type().Underlying().(*types.Struct); ok {
		fmt.Println("type", name, "struct")
		for field := range fields.Fields() {
			if field.Exported() {
				fmt.Printf("field %s.%s %s\n", name, field.Name(), describe(field.Type()))
			}
		}
	} else {
		// An interface is one line, because a new method breaks its implementations.
		fmt.Println("type", name, describe(object.Type().Underlying()))
	}
	for _, receiver := range []types.Type{object.Type(), types.NewPointer(object.Type())} {
		for method := range types.NewMethodSet(receiver).Methods() {
			if method.Obj().Exported() {
				fmt.Printf("method (%s).%s %s\n", describe(receiver), method.Obj().Name(), describe(method.Type()))
			}
		}
	}
}

// describe leaves out parameter names and unexported type names, on which no caller depends.
func describe(t types.Type) string {
	if f, ok := t.(*types.Signature); ok {
		t = types.NewSignatureType(nil, nil, nil, unnamed(f.Params()), unnamed(f.Results()), f.Variadic())
	}
	return unexported.ReplaceAllString(types.TypeString(t, (*types.Package).Name), "_")
}

func unnamed(tuple *types.Tuple) *types.Tuple {
	var variables []*types.Var
	for variable := range tuple.Variables() {
		variables = append(variables, types.NewParam(token.NoPos, nil, "", variable.Type()))
	}
	return types.NewTuple(variables...)
}
