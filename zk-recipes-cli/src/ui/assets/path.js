// The paths of nodes.

export const parentPath = (path) => path.slice(0, path.lastIndexOf("/")) || "/";

export const baseName = (path) => path.slice(path.lastIndexOf("/") + 1);

export const childPath = (path, name) => `${path === "/" ? "" : path}/${name}`;
